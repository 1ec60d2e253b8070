"""The rules of push targets, and of the SNS subscriptions that have one."""
