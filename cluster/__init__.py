"""The cluster layer: Raft, the network, replicas and their processes, shards, backups, diagnosis, and the client."""
