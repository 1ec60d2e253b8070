"""Generates the OpenAPI description of the native API from its types."""
