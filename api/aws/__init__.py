"""The AWS-compatible API on the node's HTTP port: all of SQS, and SNS with queues and HTTP endpoints as subscribers.

This package contains no queue logic. It parses requests, validates them as AWS does, translates them into the same
operations that the native API uses, and returns responses and errors in AWS's formats.
"""
