"""The Python client and its workers beside Celery, dramatiq, taskiq and arq."""
