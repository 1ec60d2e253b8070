"""Commands for backups and restores."""
