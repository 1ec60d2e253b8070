"""Routes that send, publish, receive, settle, inspect, browse and search messages."""
