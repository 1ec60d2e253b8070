# Adds storage encryption to compose.yaml (docs/operate/encryption.md). Once you have used it, always give both files:
#
#   docker compose -f deploy/compose/compose.yaml -f deploy/compose/encrypted.yaml up --build --wait
#   docker compose -f deploy/compose/compose.yaml -f deploy/compose/encrypted.yaml cp n1:/keys/storage.key .
#
# Keep that copy. Without the key, which is in the volume `keys`, the other volumes cannot be read.

x-node: &node
  environment:
    TRIMARAN_STORAGE_KEY: /keys/storage.key

services:
  keys:
    command:
      - |
        set -e
        test -e seal.key || trimaran keys seal-key seal.key
        test -e storage.key || trimaran encryption new-key storage.key
  n1: *node
  n2: *node
  n3: *node
