"""`trimaran top`: `readings.py` asks the nodes, `screen.py` lays out the answers, `command.py` has the terminal."""
