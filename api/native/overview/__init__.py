"""The queues at a glance: a cached table of all queues, and the history of their rates."""
