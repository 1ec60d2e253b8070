variable "max_receives" {
  description = "Deliveries of an invoice before it is dead-lettered."
  type        = number
  default     = 5
}

variable "regions" {
  description = "The regions whose orders are invoiced."
  type        = list(string)
  default     = ["eu"]
}

variable "tags" {
  type    = map(string)
  default = { team = "shop", stage = "trial" }
}

# A standard topic feeds a queue that has a dead-letter queue.

resource "aws_sns_topic" "orders" {
  name = "orders"
  tags = var.tags
}

resource "aws_sqs_queue" "invoices" {
  name                       = "invoices"
  visibility_timeout_seconds = 60
  receive_wait_time_seconds  = 20
  tags                       = var.tags

  redrive_policy = jsonencode({
    deadLetterTargetArn = aws_sqs_queue.failed.arn
    maxReceiveCount     = var.max_receives
  })
}

resource "aws_sqs_queue" "failed" {
  name                      = "invoices-failed"
  message_retention_seconds = 1209600
}

resource "aws_sqs_queue_redrive_allow_policy" "failed" {
  queue_url = aws_sqs_queue.failed.url

  redrive_allow_policy = jsonencode({
    redrivePermission = "byQueue"
    sourceQueueArns   = [aws_sqs_queue.invoices.arn]
  })
}

# AWS needs this policy. Trimaran stores it, but access keys decide what a client may do.
resource "aws_sqs_queue_policy" "invoices" {
  queue_url = aws_sqs_queue.invoices.url

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Principal = { Service = "sns.amazonaws.com" }
      Action    = "sqs:SendMessage"
      Resource  = aws_sqs_queue.invoices.arn
      Condition = { ArnEquals = { "aws:SourceArn" = aws_sns_topic.orders.arn } }
    }]
  })
}

resource "aws_sns_topic_subscription" "invoices" {
  topic_arn            = aws_sns_topic.orders.arn
  protocol             = "sqs"
  endpoint             = aws_sqs_queue.invoices.arn
  raw_message_delivery = true
  filter_policy        = jsonencode({ region = var.regions })
}

# A FIFO topic feeds a FIFO queue.

resource "aws_sns_topic" "payments" {
  name                        = "payments.fifo"
  fifo_topic                  = true
  content_based_deduplication = true
  tags                        = var.tags
}

resource "aws_sqs_queue" "ledger" {
  name       = "ledger.fifo"
  fifo_queue = true
  tags       = var.tags
}

resource "aws_sns_topic_subscription" "ledger" {
  topic_arn = aws_sns_topic.payments.arn
  protocol  = "sqs"
  endpoint  = aws_sqs_queue.ledger.arn
}
