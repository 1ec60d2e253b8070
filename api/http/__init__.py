"""The HTTP layer under every API: connections, the hot path, request parsing, errors and memory limits."""
