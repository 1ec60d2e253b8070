# Adds storage encryption to compose.yaml (docs/operate/encryption.md). Once you have used it, always give both files:
#
#   export COMPOSE_FILE=deploy/compose/compose.yaml:deploy/compose/encrypted.yaml
#   docker compose up --build --wait
#   (umask 077; set -C; docker compose exec -T n1 cat /keys/storage.key > ~/trimaran-storage.key)
#
# Keep that copy. Without the storage key, which is in the volume `keys`, the other volumes cannot be read.

x-node: &node
  environment:
    TRIMARAN_STORAGE_KEY: /keys/storage.key

services:
  keys:
    environment: {ENCRYPTED: "true"}
  n1: *node
  n2: *node
  n3: *node
