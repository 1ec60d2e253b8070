"""Backup and restore. A backup is the snapshot that a lagging follower would receive, stored as objects.

    destination, s3         a directory or a bucket
    probe                   trying a destination before a snapshot is uploaded
    errors, s3_errors       errors that name their cause and a remedy
    space                   leaving the node's disk enough free space
    objects                 compression, encryption and integrity of one object
    catalog                 the objects' names, and the manifests that describe restore points
    feed, connection        the backup process's view of the cluster, and its real connections
    snapshot, log_tail      uploading a snapshot, and the entries after it
    shard_reader            requests to the replicas of one shard
    cut, log_reading        a consistent cut of several shards, and reading their logs up to it
    inventory               proving that the previous snapshot's bodies can be reused
    writer                  the backup process's schedule and retries
    prune, restore          deleting old points; checking a point, and building a store from it
    restoration             what all nodes of a restore agree on: the cluster's id, and the places of its shards
    peers                   refusing to restore a member of a cluster that is already running

docs/internals/backup.md has the format and the invariants.
"""
