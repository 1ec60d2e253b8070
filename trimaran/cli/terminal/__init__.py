"""Code that all commands share: output, errors, input files, and the client."""

DEFAULT_URL = "http://127.0.0.1:7700"
