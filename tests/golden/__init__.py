"""Freezes each released level in files that are never regenerated.

- Logs, with the outcomes and the state digest after each entry. This catches a rule that changed without a level.
- Logs for the old branches of the rules that those logs miss. A test removes each branch, and some log must then fail.
- The schema: tags, field order, types, defaults and limits. This catches a changed record, or a new operation or field
  that does not demand a newer level.
- Bytes of receipts, properties, sealed secrets, idempotency digests and log files. This catches a format that two
  releases would read differently.
- A data directory, killed with unapplied entries. This catches a store that no longer opens whole.
- From 0.2.0 on, three killed nodes with data shards, and their backup. This catches a sharded cluster that no longer
  opens or restores whole.
"""
