"""Code that all commands share: output, errors, input files, and the client."""
