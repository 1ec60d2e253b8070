"""The work that only the leader does: batching requests into entries, reads, long polls and scheduled work."""
