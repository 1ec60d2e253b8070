"""metrics.md: the metric families of a real scrape."""

from docs.generate import live
from docs.generate.markup import codes, inline, prose, table
from trimaran.api.admin.metrics.scrape import QUEUES_MAX

LEGACY_METRICS = frozenset({"trimaran_journal_bytes"})
"""Metrics that are still exported for old dashboards, but not documented."""


def blocks() -> list[str]:
    """Return the page."""
    rows = [
        (
            f"`{family.name}{'_total' if family.type == 'counter' else ''}`",
            family.type,
            codes(vars(family)["_labelnames"]),
            inline(family.documentation),
        )
        for family in live.metric_families()
        if family.name not in LEGACY_METRICS
    ]
    return [
        "# Metrics",
        prose("""Every node exports these metrics at `GET /metrics`, in the Prometheus text format.
            [Monitoring](../operate/monitoring.md) explains how to scrape them, and has the dashboards and alerts."""),
        prose(f"""Only the leader exports the `trimaran_queue_*` metrics, so that a sum over nodes counts nothing twice.
            Those for counts, sizes and ages cover the first {QUEUES_MAX} queues by name."""),
        table(("Metric", "Type", "Labels", "Description"), sorted(rows, key=lambda row: row[0].strip("`"))),
    ]
