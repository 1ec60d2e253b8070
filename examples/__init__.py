"""Example applications built on the Python client."""
