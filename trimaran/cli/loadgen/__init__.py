"""Measurements of a cluster under load, and while leaders are killed."""
