"""Checks of requests that create or change a resource, for `trimaran diff` and `trimaran apply`."""
