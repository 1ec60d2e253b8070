# Subscriptions of URLs. The provider waits until their endpoint has confirmed them.

variable "hook" {
  type = string
}

resource "aws_sns_topic_subscription" "default_url" {
  topic_arn              = aws_sns_topic.orders.arn
  protocol               = "http"
  endpoint               = "${var.hook}/default"
  endpoint_auto_confirms = true
}

resource "aws_sns_topic_subscription" "tuned_url" {
  topic_arn              = aws_sns_topic.tuned.arn
  protocol               = "http"
  endpoint               = "${var.hook}/tuned?a=b#dotnet"
  endpoint_auto_confirms = true
  raw_message_delivery   = var.changed
  filter_policy          = jsonencode({ kind = [var.changed ? "a" : "b"] })
  redrive_policy         = var.changed ? null : jsonencode({ deadLetterTargetArn = aws_sqs_queue.hooks.arn })
  delivery_policy = jsonencode({
    healthyRetryPolicy = { minDelayTarget = 1, maxDelayTarget = 60, numRetries = var.changed ? 9 : 5 }
    throttlePolicy     = { maxReceivesPerSecond = 10 }
  })
}

resource "aws_sqs_queue" "hooks" {
  name = "failed-hooks"
}
