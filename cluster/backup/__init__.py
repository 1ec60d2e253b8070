"""Backup and restore. A backup is the snapshot that a lagging follower would receive, stored as objects.

    destination, s3         a directory or a bucket
    space                   leaving the node's disk enough free space
    objects                 compression, encryption and integrity of one object
    catalog                 the objects' names, and the manifests that describe restore points
    feed, connection        the backup process's view of the cluster, and its real connections
    snapshot, log_tail      uploading a snapshot, and the entries after it
    writer                  the backup process's schedule and retries
    prune, restore          deleting old points; checking a point, and building a store from it
    peers                   refusing to restore a member of a cluster that is already running

Invariants:

1. A point is a state that the cluster had: a checkpoint of committed entries, and the entries applied after it.
2. Body objects serve all later snapshots. Bodies never change, and bytes that a checkpoint does not need are never
   needed again (`storage.log.live_ranges`).
3. A listed point is complete. Its manifest is written last, and only if its number is free, so a second writer fails.
   Pruning deletes manifests before objects.
4. Damage is detected and never restored. Each object is verified together with its name, which is never reused.
5. Histories never mix. Names begin with the cluster id, which a restore and a forced recovery both change.
6. A backup cannot stop the cluster (`cluster.replica.backup_source`).
"""
