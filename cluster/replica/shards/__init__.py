"""How the replicas of data shards are assigned, founded and recovered."""
