"""The metrics of a node in Prometheus's text format. See `docs/operate/monitoring.md`."""
