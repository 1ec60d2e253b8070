"""Errors that commands report, in a module that imports nothing: `cryptography` is slow to load."""


class CertificateError(Exception):
    """A certificate cannot be created or read. The message names the cause and a remedy."""
