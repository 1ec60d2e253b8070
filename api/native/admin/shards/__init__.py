"""Routes that show the shards, and that plan, start and cancel their changes."""
