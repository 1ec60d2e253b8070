"""Compares Trimaran with RabbitMQ, NATS JetStream and Redis Streams under the same loads on this machine."""
