"""The hot path: a request whose head has a known shape is served without the parser, the router and the middlewares."""
