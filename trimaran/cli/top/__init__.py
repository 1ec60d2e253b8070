"""`trimaran top`: `readings.py` polls the nodes, `screen.py` lays out the data, `command.py` drives the terminal."""
