"""Foundations of the log, the database and the rules: store protocols, background tasks, digests, encryption, files."""
