# Adds continuous backups to compose.yaml. See docs/operate/containers.md, which also shows the restore.

x-node: &node
  volumes: ["backups:/backups:ro"]

services:
  keys:
    environment: {BACKED_UP: "true"}
  n1: *node
  n2: *node
  n3: *node
  backup:
    image: trimaran
    pull_policy: never
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    command: [backup, run, /backups, --key, /keys/backup.key, --every, 15m, --keep, 7d]
    depends_on:
      n1: {condition: service_healthy}
    restart: always
    # It finds the cluster through the data directory of n1. A snapshot passes through /tmp.
    volumes: ["n1:/data:ro", "keys:/keys:ro", "backups:/backups", "backup-tmp:/tmp"]

volumes:
  backup-tmp:
  # `docker compose down --volumes` does not delete an external volume.
  backups: {external: true, name: trimaran-backups}
