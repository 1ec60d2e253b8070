"""The operations and queries of HTTP push."""
