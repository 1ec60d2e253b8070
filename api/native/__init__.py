"""The native HTTP API: the `/v1` routes, with one module for each resource or operation."""
