"""The client through which a gateway reaches a shard. It finds the leader, and resends requests after a failover."""
