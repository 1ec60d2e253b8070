"""The HTTP layer under every API: connections, request parsing, errors and memory limits."""
