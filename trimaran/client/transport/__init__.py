"""The transports: HTTP, the stream, and the direct connection of a blocking send. See `attempts.Transport`."""
