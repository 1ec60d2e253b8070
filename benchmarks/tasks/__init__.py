"""Compares the Python client and its workers with Celery, dramatiq, taskiq, arq and DBOS."""
