"""Checks that a value arrives as it was sent, for message bodies and for the arguments and results of tasks."""
