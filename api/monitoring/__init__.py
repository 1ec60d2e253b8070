"""Health checks, metrics, Prometheus alerts, Grafana dashboards and OpenTelemetry traces."""
