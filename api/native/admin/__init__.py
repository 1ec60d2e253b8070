"""Routes for operators: status, members, shards, upgrades, backups, storage keys, access keys and the audit log."""
