"""metrics.md: the metric families of a real scrape."""

from prometheus_client.core import Metric

from docs.generate import live
from docs.generate.markup import codes, inline, prose, table
from trimaran.api.monitoring.metrics.scrape import QUEUES_MAX


def _labels(family: Metric) -> list[str]:
    """Return a family's labels. `shard` is added to its samples after it has been declared."""
    is_by_shard = any("shard" in sample.labels for sample in family.samples)
    return list(dict.fromkeys([*vars(family)["_labelnames"], *(["shard"] if is_by_shard else [])]))


def blocks() -> list[str]:
    """Return the page."""
    rows = [
        (
            f"`{family.name}{'_total' if family.type == 'counter' else ''}`",
            family.type,
            codes(_labels(family)),
            inline(family.documentation),
        )
        for family in live.metric_families()
    ]
    return [
        "# Metrics",
        prose("""Every node exports these metrics at `GET /metrics`, in the Prometheus text format.
            [Monitoring](../operate/monitoring.md) explains how to scrape them, and has the dashboards and alerts."""),
        prose(f"""Only the leader of a queue's shard exports its `trimaran_queue_*` metrics, so that a sum over nodes
            counts nothing twice. Those for counts, sizes and ages cover each shard's first {QUEUES_MAX} queues by
            name."""),
        prose("""The label `shard` and the `trimaran_shard_*` metrics exist only once
            [shards](../operate/membership.md#scale-out)
            are enabled. A value with that label describes one shard, or the node's replica of it."""),
        table(("Metric", "Type", "Labels", "Description"), sorted(rows, key=lambda row: row[0].strip("`"))),
    ]
