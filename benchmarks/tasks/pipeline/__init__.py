"""The same pipeline in each framework: one task splits a document, one task reads each page, and one merges them."""

PAGES = 1000
CONCURRENCY = 100
"""The number of pages that a worker process may read at once."""
