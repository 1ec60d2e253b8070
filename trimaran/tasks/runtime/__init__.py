"""How a worker runs one attempt: its threads, timeouts, hooks and log line."""
