"""The hot path: serves a request with a known header template without the parser, the router and the middlewares."""
