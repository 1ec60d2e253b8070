"""Routes that send, publish, receive, settle and inspect messages."""
