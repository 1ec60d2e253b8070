"""`trimaran push`: delivers the messages of queues to HTTP endpoints."""
