"""The rules of a sharded cluster: links between names, splits, and the copies of quotas."""
