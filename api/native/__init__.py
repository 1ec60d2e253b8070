"""The native HTTP API, with one module for each resource or operation."""
