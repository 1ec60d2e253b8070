"""Shared by all commands: output, errors, and the client that asks a node."""
