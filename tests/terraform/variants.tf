# Less common arguments. The check applies this file together with examples/terraform.

variable "changed" {
  type    = bool
  default = false
}

resource "aws_sqs_queue" "tuned" {
  name                              = "tuned"
  delay_seconds                     = var.changed ? 0 : 90
  max_message_size                  = var.changed ? 1048576 : 2048
  visibility_timeout_seconds        = var.changed ? 43200 : 0
  kms_master_key_id                 = "alias/aws/sqs"
  kms_data_key_reuse_period_seconds = var.changed ? 600 : 300
  redrive_allow_policy              = jsonencode({ redrivePermission = var.changed ? "denyAll" : "allowAll" })
}

resource "aws_sqs_queue" "fast" {
  name                        = "fast.fifo"
  fifo_queue                  = true
  content_based_deduplication = !var.changed
  deduplication_scope         = var.changed ? "queue" : "messageGroup"
  fifo_throughput_limit       = var.changed ? "perQueue" : "perMessageGroupId"
  sqs_managed_sse_enabled     = var.changed
}

resource "aws_sqs_queue_redrive_policy" "fast" {
  queue_url      = aws_sqs_queue.fast.url
  redrive_policy = jsonencode({ deadLetterTargetArn = aws_sqs_queue.ledger.arn, maxReceiveCount = 3 })
}

resource "aws_sns_topic" "tuned" {
  name                             = "tuned"
  display_name                     = var.changed ? null : "Tuned"
  signature_version                = var.changed ? 1 : 2
  tracing_config                   = "Active"
  kms_master_key_id                = var.changed ? null : "alias/aws/sns"
  sqs_success_feedback_sample_rate = var.changed ? 0 : 50
  delivery_policy                  = var.changed ? null : jsonencode({ http = { disableSubscriptionOverrides = true } })
}

resource "aws_sns_topic_policy" "tuned" {
  arn = aws_sns_topic.tuned.arn

  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Principal = { AWS = "*" }, Action = "SNS:Publish", Resource = aws_sns_topic.tuned.arn }]
  })
}

resource "aws_sns_topic" "fast" {
  name                  = "fast.fifo"
  fifo_topic            = true
  fifo_throughput_scope = "MessageGroup"
}

resource "aws_sns_topic_subscription" "nested_filter" {
  topic_arn           = aws_sns_topic.tuned.arn
  protocol            = "sqs"
  endpoint            = aws_sqs_queue.tuned.arn
  filter_policy_scope = var.changed ? "MessageAttributes" : "MessageBody"
  filter_policy       = var.changed ? jsonencode({ kind = ["a"] }) : jsonencode({ order = { kind = ["a"] } })
  redrive_policy      = var.changed ? null : jsonencode({ deadLetterTargetArn = aws_sqs_queue.failed.arn })
}

resource "aws_sns_topic_subscription" "removed_filter" {
  topic_arn            = aws_sns_topic.fast.arn
  protocol             = "sqs"
  endpoint             = aws_sqs_queue.fast.arn
  raw_message_delivery = var.changed
  filter_policy_scope  = var.changed ? null : "MessageBody"
  filter_policy        = var.changed ? null : jsonencode({ kind = ["a"] })
}

resource "aws_sns_topic_subscription" "added_filter" {
  topic_arn           = aws_sns_topic.orders.arn
  protocol            = "sqs"
  endpoint            = aws_sqs_queue.tuned.arn
  filter_policy_scope = var.changed ? "MessageBody" : null
  filter_policy       = var.changed ? jsonencode({ order = { kind = ["a"] } }) : null
}

data "aws_sqs_queue" "found" {
  name = aws_sqs_queue.tuned.name
}

data "aws_sns_topic" "found" {
  name = aws_sns_topic.tuned.name
}
