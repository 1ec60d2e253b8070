"""The relay's Prometheus metrics."""

from __future__ import annotations

from trimaran.outbox.store import Lag


def render(lag: Lag | None) -> str:
    """Return the metrics in Prometheus's text format. There are none without a recent measurement."""
    if lag is None:
        return ""
    gauges = [
        ("trimaran_outbox_lag_seconds", "Age of the oldest row that is not parked.", lag.seconds),
        ("trimaran_outbox_parked_rows", "Rows that were rejected, and wait for an operator.", lag.parked),
    ]
    return "".join(f"# HELP {name} {text}\n# TYPE {name} gauge\n{name} {value}\n" for name, text, value in gauges)
