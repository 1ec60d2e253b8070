"""The SQS actions."""
