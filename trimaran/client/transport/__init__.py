"""The connections to a node: HTTP, the stream, and the direct connection of a blocking send."""
