"""`GET /v1/stream`: requests and pushed deliveries over a WebSocket. docs/reference/stream.md has the protocol."""
