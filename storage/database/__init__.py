"""The stores, on disk (LMDB) and in memory, with checksums, snapshots, repair and migration."""
