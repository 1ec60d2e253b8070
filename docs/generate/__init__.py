"""Generates the pages of docs/reference/, one module for each, and api/responses/. Run it with `make reference`."""
