"""The `trimaran` command, with one module for each subcommand."""
