# Three nodes on one machine, for evaluation and development. For three machines, run one service on each.
#
#   docker compose -f deploy/compose/compose.yaml up --build --wait
#   docker compose -f deploy/compose/compose.yaml exec n1 trimaran keys create --role admin
#   export TRIMARAN_KEY=ID:SECRET                               # as printed above; boto3 and other AWS clients use the same pair
#   curl -s --user $TRIMARAN_KEY localhost:7700/v1/cluster
#   docker compose -f deploy/compose/compose.yaml kill n1       # nothing is lost
#
# Requests from the host are not loopback requests inside a container, so only `exec` works without an access key.
# Nodes authenticate each other with the seal key, which the `keys` service creates if it is missing. With several
# machines, copy it to each. HTTP is not encrypted, and its ports are published only on the host's loopback address.
# To encrypt the stored messages, add -f deploy/compose/encrypted.yaml.

name: trimaran

x-image: &image
  image: trimaran
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *image
  pull_policy: never # the service `keys` builds the image
  depends_on:
    keys: {condition: service_completed_successfully}
  environment:
    TRIMARAN_HTTP: 0.0.0.0:7700
    TRIMARAN_PLAIN_HTTP: "true" # ports are published to this machine only; for others, see docs/operate/tls.md
    TRIMARAN_RAFT: 0.0.0.0:7800 # data shards use 7801 to 7816; across machines, publish those along with this port
    TRIMARAN_PEERS: n1=n1:7800,n2=n2:7800,n3=n3:7800
    TRIMARAN_SEAL_KEY: /keys/seal.key
    TRIMARAN_PUSH_ALLOW: ${TRIMARAN_PUSH_ALLOW:-} # export it to turn on HTTP push, for example as public,10.2.0.0/16
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:7700/readyz', timeout=2)"]
    interval: 5s
    timeout: 3s
    retries: 6
    start_period: 30s
  # A node exits on a fatal error, and recovers from its disk when it restarts.
  restart: always
  # Time to hand over leadership and finish the requests in flight.
  stop_grace_period: 30s
  ulimits:
    nofile: 65536

services:
  keys:
    <<: *image
    build: # only here: services that build the same tag concurrently can fail
      context: ../..
      dockerfile: deploy/compose/Dockerfile
    entrypoint: [sh, -c]
    command: ["test -e seal.key || trimaran keys seal-key seal.key"]
    working_dir: /keys
    network_mode: none
    volumes: ["keys:/keys"]
  n1:
    <<: *node
    command: [serve, --node, n1]
    ports: ["127.0.0.1:7700:7700"]
    volumes: ["n1:/data", "keys:/keys:ro"]
  n2:
    <<: *node
    command: [serve, --node, n2]
    ports: ["127.0.0.1:7701:7700"]
    volumes: ["n2:/data", "keys:/keys:ro"]
  n3:
    <<: *node
    command: [serve, --node, n3]
    ports: ["127.0.0.1:7702:7700"]
    volumes: ["n3:/data", "keys:/keys:ro"]

volumes:
  keys:
  n1:
  n2:
  n3:
