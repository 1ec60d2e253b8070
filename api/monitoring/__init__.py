"""Monitoring integrations: Prometheus alerts, Grafana dashboards and OpenTelemetry traces."""
