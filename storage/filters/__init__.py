"""Message filters and routing-key patterns, for subscriptions and consumers."""
