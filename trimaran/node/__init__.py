"""Starts a node and its gateways."""
