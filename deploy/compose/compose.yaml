# Three nodes on one machine, for evaluation and development. See docs/operate/containers.md.
#
#   export COMPOSE_FILE=deploy/compose/compose.yaml
#   export TRIMARAN_KEY=LOCALDEVELOPMENT:$(openssl rand -hex 16)
#   docker compose up --build --wait
#   curl --fail --user $TRIMARAN_KEY localhost:7700/v1/cluster
#   docker compose kill n1
#   docker compose exec n2 trimaran queues create orders
#
# TRIMARAN_KEY becomes the admin key of a new cluster, so keep it for as long as the volumes. Without any key, the nodes
# refuse all requests from the host. HTTP is not encrypted, and its ports are published only on the host's loopback.

name: trimaran

x-image: &image
  image: trimaran
  pull_policy: never # the service `keys` builds the image
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# All settings are variables, because `docker compose run` replaces the command.
x-environment: &environment
  TRIMARAN_HTTP: 0.0.0.0:7700
  TRIMARAN_PLAIN_HTTP: "true" # ports are published to this machine only; for others, see docs/operate/tls.md
  TRIMARAN_RAFT: 0.0.0.0:7800 # data shards use 7801 to 7816
  TRIMARAN_PEERS: n1=n1:7800,n2=n2:7800,n3=n3:7800
  TRIMARAN_SEAL_KEY: /keys/seal.key
  TRIMARAN_ADMIN_KEY: ${TRIMARAN_KEY:-}
  TRIMARAN_PUSH_ALLOW: ${TRIMARAN_PUSH_ALLOW:-} # export it to turn on HTTP push, for example as public,10.2.0.0/16
  # For commands. The container of `docker compose run` has no node of its own, so they try the others next.
  TRIMARAN_URL: http://127.0.0.1:7700,http://n1:7700,http://n2:7700,http://n3:7700
  TRIMARAN_KEY: ${TRIMARAN_KEY:-}

x-node: &node
  <<: *image
  depends_on:
    keys: {condition: service_completed_successfully}
  healthcheck: # like `trimaran ready`, but faster to start
    test: [CMD, python, -c, "import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:7700/readyz', timeout=2)"]
    interval: 5s
    timeout: 3s
    retries: 6
    start_period: 30s
  # A node exits on a fatal error, and recovers from its disk when it restarts.
  restart: always
  # Time to hand over leadership and finish the requests in flight.
  stop_grace_period: 30s

services:
  # Creates the key files that are missing. Nodes authenticate each other with the seal key.
  keys:
    <<: *image
    build: # only here: services that build the same tag concurrently can fail
      context: ../..
      dockerfile: deploy/compose/Dockerfile
    entrypoint: [sh, -c]
    command:
      - |
        set -e
        test -e seal.key || trimaran keys seal-key seal.key
        test -z "$$ENCRYPTED" || test -e storage.key || trimaran encryption new-key storage.key
        test -z "$$BACKED_UP" || test -e backup.key || trimaran backup key backup.key
    working_dir: /keys
    network_mode: none
    volumes: ["keys:/keys"]
    tmpfs: [/data] # instead of the image's anonymous volume
  n1:
    <<: *node
    environment: {<<: *environment, TRIMARAN_NODE: n1}
    ports: ["127.0.0.1:7700:7700"]
    volumes: ["n1:/data", "keys:/keys:ro"]
  n2:
    <<: *node
    environment: {<<: *environment, TRIMARAN_NODE: n2}
    ports: ["127.0.0.1:7701:7700"]
    volumes: ["n2:/data", "keys:/keys:ro"]
  n3:
    <<: *node
    environment: {<<: *environment, TRIMARAN_NODE: n3}
    ports: ["127.0.0.1:7702:7700"]
    volumes: ["n3:/data", "keys:/keys:ro"]

volumes:
  keys:
  n1:
  n2:
  n3:
