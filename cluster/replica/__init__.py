"""One replica of a shard: its tick loop, its store, and the detection and repair of damage."""
