"""Routes for operators: status, members, shards, upgrades, backups, storage keys and access keys."""
