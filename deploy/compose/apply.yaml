# Lets n1 of compose.yaml apply a definitions file when it starts. See docs/operate/containers.md.

services:
  n1:
    environment:
      TRIMARAN_APPLY: /etc/trimaran/queues.toml
    healthcheck: # it also fails if the cluster has refused the file
      test: [CMD, trimaran, ready, --url, "http://127.0.0.1:7700"]
      timeout: 10s
    volumes:
      - type: bind
        source: ${TRIMARAN_APPLY:?export it as the absolute path of your definitions file}
        target: /etc/trimaran/queues.toml
        read_only: true
