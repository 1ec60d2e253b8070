"""The types of all operations, queries, outcomes and refusals."""
