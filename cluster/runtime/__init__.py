"""Process plumbing: supervision, start-up, event-loop scheduling and garbage collection."""
