"""The operations and queries of workflows."""
