"""`trimaran send --file`: reads a file as messages, checks all of them, and sends them in batches."""
