"""The `trimaran` command, with a module or a folder for each subcommand."""
