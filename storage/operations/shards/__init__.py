"""The operations of a sharded cluster, and the names by which all other operations are routed."""
