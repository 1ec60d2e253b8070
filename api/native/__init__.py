"""The native HTTP API: the `/v1` routes, with a module or a folder for each feature."""
