"""Encoding of task arguments and results: a value arrives intact, or encoding it raises."""
