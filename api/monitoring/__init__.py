"""Monitoring by other tools: alerts for Prometheus, dashboards for Grafana, traces for OpenTelemetry."""
