"""`trimaran bench` and its subcommands."""
