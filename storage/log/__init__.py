"""The Raft log, which also holds the message bodies, stored in append-only files."""
