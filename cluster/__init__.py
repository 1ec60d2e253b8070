"""The cluster layer: the Raft engine, the network, a node's processes, and the gateways' client for a shard."""
