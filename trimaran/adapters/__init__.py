"""Internal parts of the adapters for Celery, dramatiq, taskiq and Django."""
