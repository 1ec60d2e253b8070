"""The SNS actions."""
