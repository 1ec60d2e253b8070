"""Read-only queries of the state."""
