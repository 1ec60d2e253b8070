"""Configuration as code: `trimaran export`, `trimaran diff` and `trimaran apply`."""
