"""The ground of log, database and rules: the protocols of a store, background tasks, digests, and own folders."""
