"""The operations, queries and outcomes of a sharded cluster."""
