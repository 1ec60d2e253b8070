"""Views over all queues: problems, and the queues themselves."""
