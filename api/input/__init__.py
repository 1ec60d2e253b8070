"""Text and values as people save and type them, for the CLI, the configuration, the console and HTTP bodies."""
