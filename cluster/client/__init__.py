"""The client through which a gateway reaches the cluster.

The router chooses an operation's shard. That shard's client finds the leader, and resends requests after a failover.
"""
