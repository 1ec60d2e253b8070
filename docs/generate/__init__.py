"""Generates the pages of docs/reference/ from the code, one module for each page. Run it with `make reference`."""
