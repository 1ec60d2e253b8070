"""The per-queue metrics. They have no label `shard`, so that a queue keeps its series when a split moves it."""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from heapq import nlargest
from itertools import islice
from operator import attrgetter

from prometheus_client.core import Metric

from trimaran.api.monitoring.metrics.families import by_shard, counters, gauge, gauges
from trimaran.api.monitoring.metrics.scrape import QUEUES_MAX, Scrape
from trimaran.api.native.overview.queue_table import STATES
from trimaran.api.native.problems.push import FAILING_STATES
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.operations.stuck import SKIPPING

TOP = 20
"""The number of queues that each `trimaran_top_*` metric lists."""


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
        "given_up (dead-lettered), cancelled, dropped, purged, moved_in and moved_out. "
        "A change of leader does not reset them.",
        "queue",
        "event",
    )
    for queue, now_ms in _queues(scrape):
        for state in STATES:
            messages.add_metric([queue.queue, state], getattr(queue, state))
        sizes.add_metric([queue.queue], queue.bytes)
        ages.add_metric([queue.queue], _age_s(queue.oldest_ms, now_ms))
        for event, count in queue.events.items():
            events.add_metric([queue.queue, event], count)
    yield from (messages, sizes, ages, events)
    yield from _dead_letter_queues(scrape)
    exported = partial(gauge, "trimaran_queues_told", "Queues exported with per-queue metrics.")
    counts = ((each.shard, [exported(value=len(each.queues))]) for each in scrape.replicas if not each.is_copy)
    yield from by_shard(counts, is_labelled=scrape.is_sharded)
    led: dict[int, list[QueueInfo]] = {each.shard: [] for each in scrape.replicas if each.is_leader}
    for queue in scrape.problems.queues.all if led else ():
        led.get(scrape.routes.shard_of(queue.queue), []).append(queue)
    now_ms = time.time_ns() // 1_000_000
    yield from _stuck(scrape, lambda name: scrape.routes.shard_of(name) in led, now_ms)
    yield from by_shard(((shard, _totals(led[shard])) for shard in led if led[shard]), is_labelled=scrape.is_sharded)
    yield from _rankings(scrape, [*queues for queues in led.values()], now_ms)


def _age_s(since_ms: int, now_ms: int) -> float:
    return max(now_ms - since_ms, 0) / 1000 if since_ms else 0


def _totals(queues: list[QueueInfo]) -> Iterator[Metric]:
    messages = gauges("trimaran_messages", "Messages of all queues, by state.", "state")
    for state in STATES:
        messages.add_metric([state], sum(map(attrgetter(state), queues)))
    events = gauges("trimaran_message_events", "Message events of all queues. Deleting a queue lowers them.", "event")
    totals = Counter[str]()
    for queue in queues:
        totals.update(queue.events)
    for event, count in totals.items():
        events.add_metric([event], count)
    yield from (messages, events)


def _rankings(scrape: Scrape, queues: list[QueueInfo], now_ms: int) -> Iterator[Metric]:
    ready = {each.queue: float(each.ready) for each in queues}
    sources = scrape.problems.queues.sources
    waits = {each.queue: _age_s(each.oldest_ms, now_ms) for each in queues if each.queue not in sources}
    leases = {name: age_ms / 1000 for name, age_ms in scrape.problems.stuck.lease_ages_ms.items() if name in ready}
    for metric, subject, values in (
        ("trimaran_top_ready_messages", "Ready messages", ready),
        ("trimaran_top_wait_seconds", "The wait of the oldest ready message, except in dead-letter queues", waits),
        ("trimaran_top_lease_seconds", "The age of the oldest lease", leases),
    ):
        family = gauges(metric, f"{subject}. Each leader exports its {TOP} highest values.", "queue")
        for name in nlargest(TOP, values, key=values.__getitem__):
            family.add_metric([name], values[name])
        yield family


def _queues(scrape: Scrape) -> list[tuple[QueueInfo, int]]:
    """Return each queue with the time of its shard."""
    return [(queue, each.metrics.clock_ms) for each in scrape.replicas if each.metrics for queue in each.queues]


def _dead_letter_queues(scrape: Scrape) -> Iterator[Metric]:
    targets = gauges(
        "trimaran_queue_dead_letter_target", "1 if target is the queue's dead-letter queue.", "queue", "target"
    )
    holders = gauges(
        "trimaran_queue_is_dead_letter_queue", "1 if another queue uses this one as its dead-letter queue.", "queue"
    )
    for queue, _ in _queues(scrape):
        for target in queue.dead_letter_queues:
            targets.add_metric([queue.queue, target], 1)
        if queue.queue in scrape.problems.queues.sources:
            holders.add_metric([queue.queue], 1)
    yield from (targets, holders)


def _stuck(scrape: Scrape, is_led: Callable[[str], bool], now_ms: int) -> Iterator[Metric]:
    """Export only stuck queues and schedules, whether or not they are among the first `QUEUES_MAX` by name."""
    stuck = scrape.problems.stuck
    blocked = {name: _age_s(message.since_ms, now_ms) for name, message in stuck.blocking.items()}
    failures = {name: float(message.failures) for name, message in stuck.failing.items()}
    schedules = {each.schedule: 1.0 for each in stuck.schedules if each.cause != SKIPPING}
    targets = {each.queue: 1.0 for each in scrape.problems.push_targets if each.health.state in FAILING_STATES}
    for metric, subject, label, values in (
        ("trimaran_queue_blocked_seconds", "How long a FIFO group has been blocked", "queue", blocked),
        ("trimaran_queue_message_failures", "Failed deliveries of a message that keeps failing", "queue", failures),
        ("trimaran_schedule_failing", "1 if the schedule's last run failed", "schedule", schedules),
        ("trimaran_push_failing", "1 if the queue's push target is failing or disabled", "queue", targets),
    ):
        family = gauges(metric, f"{subject}. Absent without that problem.", label)
        for name in islice(filter(is_led, values), QUEUES_MAX):
            family.add_metric([name], values[name])
        yield family
    named = gauges(
        "trimaran_problem_seconds",
        f"The age of a queue's or schedule's problem, or 0 if unknown. At most {QUEUES_MAX} of each code.",
        *("code", "queue", "schedule"),
    )
    # A queue can have two problems with the same code, but the metric has only one sample for each queue and code. That
    # sample should describe the older problem, which comes first in the list. The list is reversed because the last
    # entry wins in a dict comprehension.
    found = {(each.code, each.queue, getattr(each, "schedule", "")): each for each in reversed(scrape.problems.worst)}
    for (code, queue, schedule), each in found.items():
        if (schedule or queue) and each.severity != "note" and is_led(schedule or queue):
            named.add_metric([code, queue, schedule], _age_s(each.since_ms, now_ms))
    yield named
