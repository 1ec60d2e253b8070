"""Measures how throughput and storage grow with the number of nodes."""
