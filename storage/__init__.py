"""A node's storage and the queue rules. This package does not depend on Raft, HTTP or the system clock."""
