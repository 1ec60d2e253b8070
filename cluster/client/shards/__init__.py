"""The parts of a gateway's router that only a cluster with data shards needs."""
