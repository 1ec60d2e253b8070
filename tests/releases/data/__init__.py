"""Data that a release stores through its API, and that the working tree must find again."""
