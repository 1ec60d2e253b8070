"""The per-queue metrics. They have no label `shard`, so that a queue keeps its series when a split moves it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import islice

from prometheus_client.core import Metric

from trimaran.api.monitoring.metrics.families import by_shard, counters, gauge, gauges
from trimaran.api.monitoring.metrics.scrape import QUEUES_MAX, ReplicaScrape, Scrape
from trimaran.api.native.overview.push import FAILING_STATES
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.records import Counts


def queue_metrics(scrape: Scrape) -> Iterator[Metric]:
    """Yield the metrics of the queues in the shards that this node leads."""
    messages = gauges("trimaran_queue_messages", "Messages by state: ready, leased, delayed or dead.", "queue", "state")
    sizes = gauges("trimaran_queue_bytes", "Size of the bodies and properties of the queue's messages.", "queue")
    ages = gauges(
        "trimaran_queue_oldest_seconds",
        "How long the oldest ready message has been ready, or 0 if there is none.",
        "queue",
    )
    events = counters(
        "trimaran_queue_events",
        "Message events since the queue was created: sent, delivered, acked, nacked, lease_ended, expired, "
        "given_up (dead-lettered), cancelled, dropped and purged. A change of leader does not reset them.",
        "queue",
        "event",
    )
    for queue, now_ms in _queues(scrape):
        for state in ("ready", "leased", "delayed", "dead"):
            messages.add_metric([queue.queue, state], getattr(queue, state))
        sizes.add_metric([queue.queue], queue.bytes)
        ages.add_metric([queue.queue], max(now_ms - queue.oldest_ms, 0) / 1000 if queue.oldest_ms else 0)
        for event in Counts.__struct_fields__:
            events.add_metric([queue.queue, event], getattr(queue.counts, event))
    yield from (messages, sizes, ages, events)
    yield from _dead_letter_queues(scrape)
    counts = ((each.shard, [_exported_count(each)]) for each in scrape.replicas if not each.is_copy)
    yield from by_shard(counts, is_labelled=scrape.is_sharded)
    yield from _stuck(scrape)


def _queues(scrape: Scrape) -> list[tuple[QueueInfo, int]]:
    """Return each queue with the time of its shard."""
    return [(queue, each.metrics.clock_ms) for each in scrape.replicas if each.metrics for queue in each.queues]


def _exported_count(replica: ReplicaScrape) -> Metric:
    return gauge("trimaran_queues_told", "Queues exported with per-queue metrics.", value=len(replica.queues))


def _dead_letter_queues(scrape: Scrape) -> Iterator[Metric]:
    targets = gauges(
        "trimaran_queue_dead_letter_target", "1 if target is the queue's dead-letter queue.", "queue", "target"
    )
    holders = gauges(
        "trimaran_queue_is_dead_letter_queue", "1 if another queue uses this one as its dead-letter queue.", "queue"
    )
    for queue, _ in _queues(scrape):
        if queue.settings.dead_letter_queue is not None:
            targets.add_metric([queue.queue, queue.settings.dead_letter_queue], 1)
        if queue.queue in scrape.problems.queues.sources:
            holders.add_metric([queue.queue], 1)
    yield from (targets, holders)


def _stuck(scrape: Scrape) -> Iterator[Metric]:
    """Export only stuck queues and schedules, whether or not they are among the first `QUEUES_MAX` by name."""
    blocked = gauges(
        "trimaran_queue_blocked_seconds", "How long a FIFO group has been blocked. Absent if none is.", "queue"
    )
    failures = gauges(
        "trimaran_queue_message_failures",
        "Failed deliveries of a message that keeps failing. Absent if there is none.",
        "queue",
    )
    schedules = gauges(
        "trimaran_schedule_failing", "1 if the schedule's last run failed. Absent otherwise.", "schedule"
    )
    targets = gauges(
        "trimaran_push_failing", "1 if the queue's push target is failing or disabled. Absent otherwise.", "queue"
    )
    led = {each.shard for each in scrape.replicas if each.is_leader}

    def is_led(name: str) -> bool:
        return scrape.routes.shard_of(name) in led

    stuck = scrape.problems.stuck
    now_ms = time.time_ns() // 1_000_000
    for name in islice(filter(is_led, stuck.blocking), QUEUES_MAX):
        blocked.add_metric([name], (now_ms - stuck.blocking[name].since_ms) / 1000)
    for name in islice(filter(is_led, stuck.failing), QUEUES_MAX):
        failures.add_metric([name], stuck.failing[name].failures)
    for name in islice(filter(is_led, (each.schedule for each in stuck.schedules)), QUEUES_MAX):
        schedules.add_metric([name], 1)
    failing = (each.queue for each in scrape.problems.push_targets if each.health.state in FAILING_STATES)
    for name in islice(filter(is_led, failing), QUEUES_MAX):
        targets.add_metric([name], 1)
    yield from (blocked, failures, schedules, targets)
