"""`GET /metrics`: the metrics of a node in Prometheus's text format. See `docs/operate/monitoring.md`.

A scrape gets the metrics of this node's own replica and reads its queues in pages, so it writes no log entry and
involves no other node. Only the leader exports per-queue metrics, for at most `QUEUES_MAX` queues. Concurrent scrapes
share one result. Rendering may take 0.1 s, so it runs in a thread and delays no other request.
"""

from __future__ import annotations

import asyncio
import gzip
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import get_args

import msgspec
from aiohttp import web
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from trimaran import __version__
from trimaran.api.access.authentication import GRANT, authorize
from trimaran.api.access.rights import Right
from trimaran.api.http.meter import METER, Meter
from trimaran.api.http.negotiation import quality
from trimaran.api.http.problem import SERVER
from trimaran.api.http.request import SETTINGS
from trimaran.api.native.submit import CLIENT, continue_local_read
from trimaran.api.openapi.route import Route
from trimaran.api.overview.problems import Problems, find_problems, without_queues
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.status import Status
from trimaran.cluster.metrics import LATENCY_S, GatewayMetrics, Histogram, ProcessMetrics, ShardMetrics
from trimaran.cluster.raft.handover import Cause
from trimaran.storage.operations.queues import ListQueues, QueueInfo, QueueList
from trimaran.storage.records import Counts

QUEUES_MAX = 500
"""Most queues with per-queue metrics, the first by name. More would make scrapes and their storage too large."""
PAGE = 100
"""Queues read per query. The replica serves other requests between pages."""
FRESH_S = 1.0
"""How long a rendered result is cached, so that frequent scrapes cost nothing."""
TIMEOUT_MS = 2000
"""Timeout for the replica's metrics. A scrape that reports the replica as down is more useful than a failed one."""

REPORT_INTERVAL_S = 5.0
"""How often each gateway reports its metrics to the replica, and so the greatest age of other gateways' metrics."""

_EDGES = [*(repr(bound) for bound in LATENCY_S), "+Inf"]


class Scrape:
    """The data for one scrape."""

    def __init__(
        self,
        node: str,
        status: Status,
        shard: ShardMetrics | None,
        gateways: dict[str, GatewayMetrics],
        queues: list[QueueInfo],
        now_ms: int,
        problems: Problems,
    ) -> None:
        """`shard` is None if the replica did not respond. `now_ms` is the time against which ages are computed."""
        self.node, self.status, self.shard, self.gateways = node, status, shard, gateways
        self.queues, self.now_ms, self.problems = queues, now_ms, problems

    def collect(self) -> Iterator[Metric]:
        """Yield all metric families."""
        named = {"node": self.node, "cluster": self.status.cluster, "version": __version__}
        yield _gauge("trimaran_info", "The node's name, cluster and version.", named)
        yield _gauge(
            "trimaran_replica_up",
            "1 if the node's replica responds. Otherwise the replica's metrics are missing.",
            value=self.shard is not None,
        )
        yield from self._cluster()
        problems = _family(
            "trimaran_problems",
            "Problems that GET /v1/problems reports. All nodes report nearly the same.",
            "code",
            "severity",
        )
        for (code, severity), count in self.problems.counts.items():
            problems.add_metric([code, severity], count)
        yield problems
        yield from self._processes()
        yield from self._requests()
        if self.shard is not None:
            yield from self._shard(self.shard)
        yield from self._scrub()
        yield from self._queues()
        yield from self._stuck()
        yield from self._backup()

    def _backup(self) -> Iterator[Metric]:
        taken = _family("trimaran_backup_seconds", "Unix time of the newest backup. Absent if none was reported.")
        interval = _family("trimaran_backup_interval_seconds", "Interval of the backups. Absent if none are scheduled.")
        if (backup := self.problems.backup_status.backup) is not None:
            taken.add_metric([], backup.at_ms / 1000)
            if backup.every_ms:
                interval.add_metric([], backup.every_ms / 1000)
        yield from (taken, interval)

    def _cluster(self) -> Iterator[Metric]:
        shard = self.status.shards[0]
        yield _gauge(
            "trimaran_ready", "1 if this node is ready to serve, as GET /readyz reports.", value=shard.trouble is None
        )
        yield _gauge("trimaran_has_leader", "1 if this node knows a leader.", value=shard.leader is not None)
        yield _gauge("trimaran_leader", "1 if this node is the leader.", value=shard.leader == self.node)
        yield _gauge("trimaran_level", "The cluster's level. Finishing an upgrade raises it.", value=self.status.level)
        yield _gauge("trimaran_term", "The Raft term.", value=shard.term)
        yield _gauge(
            "trimaran_commit_index", "Index of the last entry known here to be committed.", value=shard.commit_index
        )
        yield _gauge("trimaran_applied_index", "Index of the last applied entry.", value=shard.applied_index)

    def _store(self, shard: ShardMetrics) -> Iterator[Metric]:
        yield _gauge("trimaran_store_bytes", "Size of the store's files.", value=shard.store_bytes)
        files = _family(
            "trimaran_store_file_bytes",
            "Size of the store's files, by kind. log holds the messages, spare is the reserve for a full disk, "
            "and state shrinks only at startup.",
            "kind",
        )
        for kind, size in shard.file_bytes.items():
            files.add_metric([kind], size)
        yield files
        # A legacy name: undocumented, and kept for dashboards that use it.
        log_bytes = shard.file_bytes.get("log", 0)
        yield _gauge("trimaran_journal_bytes", 'Same as trimaran_store_file_bytes{kind="log"}.', value=log_bytes)
        moved = _counter("trimaran_log_moved_bytes", "Bytes that compaction has copied out of mostly dead files.")
        moved.add_metric([], shard.moved_bytes)
        yield moved
        yield _gauge(
            "trimaran_log_living_bytes",
            "Upper bound of live bytes in the log. A file counts in full until compaction examines it, which "
            "happens above 1 GiB or when free space is low.",
            value=shard.living_bytes,
        )
        yield _gauge(
            "trimaran_log_damaged_entries",
            "Damaged log entries awaiting repair. If it does not fall, no reachable node has them, or the disk is "
            "full.",
            value=shard.damaged_entries,
        )
        yield _histogram(
            "trimaran_save_seconds",
            "Duration of checkpoints, during which requests wait.",
            (),
            [((), shard.replica.saves)],
        )
        yield _gauge(
            "trimaran_room_bytes",
            "Free space left for the store, within both its size limit and the disk.",
            value=shard.room_bytes,
        )

    def _shard(self, shard: ShardMetrics) -> Iterator[Metric]:
        yield _gauge(
            "trimaran_role",
            "1 for the replica's role: leader, follower, learner, or none (removed, or its store is unusable).",
            {"role": shard.role},
        )
        steps = _counter(
            "trimaran_elections", "Election steps of this replica: asked (for pre-votes), campaigned and won.", "step"
        )
        for step in ("asked", "campaigned", "won"):
            steps.add_metric([step], shard.replica.elections.get(step, 0))
        yield steps
        handovers = _counter(
            "trimaran_handovers",
            "Leadership handovers that this replica started, by cause: stop, removal, damage (to its store), or "
            "no_room (it is low on disk space and others are not).",
            "cause",
        )
        for cause in get_args(Cause):
            handovers.add_metric([cause], shard.replica.handovers.get(cause, 0))
        yield handovers
        yield _gauge("trimaran_first_index", "The first entry that can be sent to a peer.", value=shard.first_index)
        yield _gauge("trimaran_last_index", "Index of the last entry in the log.", value=shard.last_index)
        yield from self._store(shard)
        yield _gauge(
            "trimaran_snapshot_failing",
            "1 if this replica needs a snapshot and cannot fetch one.",
            value=shard.taking_trouble,
        )
        connected = _family("trimaran_peer_connected", "1 if the peer is connected and has responded recently.", "peer")
        behind = _family(
            "trimaran_peer_behind_entries",
            "Entries by which the peer trails the leader. Only the leader exports it.",
            "peer",
        )
        copied = _family(
            "trimaran_peer_copy_ratio",
            "Progress of the peer's snapshot transfer, from 0 to 1. Only the leader exports it.",
            "peer",
        )
        for name, peer in sorted(shard.peers.items()):
            connected.add_metric([name], peer.connected)
            # A new leader assumes index 0 for a peer that it has never reached.
            if peer.held_index is not None and (peer.connected or peer.held_index) and shard.role == "leader":
                behind.add_metric([name], max(shard.last_index - peer.held_index, 0))
            if peer.copy_percent is not None and shard.role == "leader":
                copied.add_metric([name], peer.copy_percent / 100)
        yield from (connected, behind, copied)
        yield _histogram(
            "trimaran_commit_seconds",
            "Duration of writes to this node's disk, including fsync.",
            (),
            [((), shard.replica.commits)],
        )
        yield _histogram(
            "trimaran_replication_seconds",
            "Time from the leader's proposal of an entry until it is applied, including the fsync on a majority.",
            (),
            [((), shard.replica.replications)],
        )
        operations = _counter("trimaran_operations", "Operations that this replica replicated as leader.")
        operations.add_metric([], shard.replica.operations)
        yield operations
        yield _gauge("trimaran_waiting_receives", "Long polls waiting on this replica.", value=shard.waiting_receives)
        yield _gauge("trimaran_gateways_connected", "Gateways connected to the replica.", value=shard.gateways)
        refused = _counter(
            "trimaran_raft_connections_refused", "Connections refused at the Raft port. The node's log has the reasons."
        )
        refused.add_metric([], shard.refused)
        yield refused
        yield _gauge(
            "trimaran_cluster_time_seconds",
            "The cluster's time, as of the last applied entry.",
            value=shard.clock_ms / 1000,
        )
        yield _gauge("trimaran_queues", "Number of queues.", value=shard.queues)
        given_up = _counter(
            "trimaran_given_up",
            "Messages dead-lettered in all queues, including deleted ones. Every node reports the same value.",
        )
        given_up.add_metric([], shard.given_up)
        yield given_up

    def _processes(self) -> Iterator[Metric]:
        processes: dict[str, ProcessMetrics] = {name: own.process for name, own in sorted(self.gateways.items())}
        if self.shard is not None:
            processes["shard-0"] = self.shard.process
        memory = _family("trimaran_process_resident_bytes", "Resident memory.", "process")
        cpu = _counter("trimaran_process_cpu_seconds", "CPU time. A process can use at most one core.", "process")
        for name, process in processes.items():
            memory.add_metric([name], process.resident_bytes)
            cpu.add_metric([name], process.cpu_s)
        yield from (memory, cpu)
        lags = [((name,), process.loop_lag) for name, process in processes.items()]
        yield _histogram(
            "trimaran_event_loop_lag_seconds", "Event loop lag, sampled four times a second.", ("process",), lags
        )

    def _requests(self) -> Iterator[Metric]:
        requests = _counter(
            "trimaran_http_requests",
            "HTTP requests. Status 499 means that the client disconnected. For SQS, the route is the action.",
            "gateway",
            "route",
            "status",
        )
        refusals = _counter(
            "trimaran_http_refusals",
            "Rejected requests, by the last part of the error type, or by the SQS error name.",
            "gateway",
            "problem",
        )
        connections = _family("trimaran_http_connections", "Open client connections.", "gateway")
        waiting = _family(
            "trimaran_operations_waiting", "Operations that are waiting for the cluster's response.", "gateway"
        )
        durations: list[tuple[tuple[str, ...], Histogram]] = []
        for name, own in sorted(self.gateways.items()):
            for route, statuses in own.requests.items():
                for status, count in statuses.items():
                    requests.add_metric([name, route, str(status)], count)
            for problem, count in own.refusals.items():
                refusals.add_metric([name, problem], count)
            connections.add_metric([name], own.connections)
            waiting.add_metric([name], own.waiting)
            durations += [((name, route), histogram) for route, histogram in own.durations.items()]
        yield from (requests, refusals, connections, waiting)
        yield _histogram(
            "trimaran_http_request_seconds",
            "Duration of HTTP requests, including the wait of long polls.",
            ("gateway", "route"),
            durations,
        )
        yield from self._streams()

    def _streams(self) -> Iterator[Metric]:
        streams = _family("trimaran_streams", "Open streams.", "gateway")
        subscriptions = _family("trimaran_stream_subscriptions", "Subscriptions on open streams.", "gateway")
        deliveries = _counter("trimaran_stream_deliveries", "Messages pushed to subscriptions.", "gateway")
        closes = _counter(
            "trimaran_stream_closes", "Closed streams, by close code. 1006 is a lost connection.", "gateway", "code"
        )
        for name, own in sorted(self.gateways.items()):
            streams.add_metric([name], own.streams)
            subscriptions.add_metric([name], own.subscriptions)
            deliveries.add_metric([name], own.stream_deliveries)
            for code, count in own.stream_closes.items():
                closes.add_metric([name, str(code)], count)
        yield from (streams, subscriptions, deliveries, closes)

    def _scrub(self) -> Iterator[Metric]:
        own = next((node.scrub for node in self.status.nodes if node.name == self.node), None)
        if own is None:
            return
        for name, help_, value in (
            ("trimaran_scrub_passes", "Completed scrub passes.", own.passes),
            ("trimaran_scrub_bytes", "Bytes verified by the scrub.", own.bytes),
            ("trimaran_scrub_damages", "Times that this node detected damage in its store.", own.damages),
            ("trimaran_scrub_repairs", "Times that this node's store was repaired.", own.repairs),
        ):
            counter = _counter(name, help_)
            counter.add_metric([], value)
            yield counter
        yield _gauge(
            "trimaran_scrub_ended_seconds", "Cluster time at the end of the last scrub pass.", value=own.ended_ms / 1000
        )
        yield _gauge("trimaran_scrub_ailing_nodes", "Nodes known to be damaged.", value=len(own.ailing))
        yield _gauge(
            "trimaran_scrub_disagreement",
            "1 if the replicas' states differ and no majority agrees.",
            value=own.disagreement is not None,
        )

    def _queues(self) -> Iterator[Metric]:
        messages = _family(
            "trimaran_queue_messages", "Messages by state: ready, leased, delayed or dead.", "queue", "state"
        )
        sizes = _family("trimaran_queue_bytes", "Size of the bodies and properties of the queue's messages.", "queue")
        ages = _family(
            "trimaran_queue_oldest_seconds",
            "How long the oldest ready message has been ready, or 0 if there is none.",
            "queue",
        )
        events = _counter(
            "trimaran_queue_events",
            "Message events since the queue was created: sent, delivered, acked, nacked, lease_ended, expired, "
            "given_up (dead-lettered), cancelled, dropped and purged. A change of leader does not reset them.",
            "queue",
            "event",
        )
        for queue in self.queues:
            for state in ("ready", "leased", "delayed", "dead"):
                messages.add_metric([queue.queue, state], getattr(queue, state))
            sizes.add_metric([queue.queue], queue.bytes)
            ages.add_metric([queue.queue], max(self.now_ms - queue.oldest_ms, 0) / 1000 if queue.oldest_ms else 0)
            for event in Counts.__struct_fields__:
                events.add_metric([queue.queue, event], getattr(queue.counts, event))
        yield from (messages, sizes, ages, events)
        yield from self._dead_letter_queues()
        yield _gauge("trimaran_queues_told", "Queues exported with per-queue metrics.", value=len(self.queues))

    def _dead_letter_queues(self) -> Iterator[Metric]:
        targets = _family(
            "trimaran_queue_dead_letter_target", "1 if target is the queue's dead-letter queue.", "queue", "target"
        )
        holders = _family(
            "trimaran_queue_is_dead_letter_queue", "1 if another queue uses this one as its dead-letter queue.", "queue"
        )
        for queue in self.queues:
            if queue.settings.dead_letter_queue is not None:
                targets.add_metric([queue.queue, queue.settings.dead_letter_queue], 1)
            if queue.queue in self.problems.queues.sources:
                holders.add_metric([queue.queue], 1)
        yield from (targets, holders)

    def _stuck(self) -> Iterator[Metric]:
        """Export only stuck queues and schedules, whether or not they are among the first `QUEUES_MAX` by name."""
        blocked = _family(
            "trimaran_queue_blocked_seconds", "How long a FIFO group has been blocked. Absent if none is.", "queue"
        )
        failures = _family(
            "trimaran_queue_message_failures",
            "Failed deliveries of a message that keeps failing. Absent if there is none.",
            "queue",
        )
        schedules = _family(
            "trimaran_schedule_failing", "1 if the schedule's last run failed. Absent otherwise.", "schedule"
        )
        if self.shard is not None and self.shard.role == "leader":
            stuck, now_ms = self.problems.stuck, time.time_ns() // 1_000_000
            for name, message in islice(stuck.blocking.items(), QUEUES_MAX):
                blocked.add_metric([name], (now_ms - message.since_ms) / 1000)
            for name, message in islice(stuck.failing.items(), QUEUES_MAX):
                failures.add_metric([name], message.failures)
            for failing in stuck.schedules[:QUEUES_MAX]:
                schedules.add_metric([failing.schedule], 1)
        yield from (blocked, failures, schedules)


def _family(name: str, help_: str, *labels: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, help_, labels=labels)


def _counter(name: str, help_: str, *labels: str) -> CounterMetricFamily:
    return CounterMetricFamily(name, help_, labels=labels)


def _gauge(name: str, help_: str, labels: dict[str, str] | None = None, value: float = 1) -> GaugeMetricFamily:
    labels = labels or {}
    family = _family(name, help_, *labels)
    family.add_metric(list(labels.values()), float(value))
    return family


def _histogram(
    name: str, help_: str, labels: tuple[str, ...], histograms: Iterable[tuple[tuple[str, ...], Histogram]]
) -> HistogramMetricFamily:
    family = HistogramMetricFamily(name, help_, labels=labels)
    for values, histogram in histograms:
        total, buckets = 0, []
        for edge, count in zip(_EDGES, histogram.counts, strict=True):
            total += count
            buckets.append((edge, float(total)))
        family.add_metric(list(values), buckets, histogram.sum_s)
    return family


class _Once(Collector):
    def __init__(self, scrape: Scrape) -> None:
        self._scrape = scrape

    def collect(self) -> Iterable[Metric]:
        return self._scrape.collect()


def render(scrape: Scrape) -> bytes:
    """Render a scrape in the text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Once(scrape))
    return generate_latest(registry)


class Cache:
    """The last rendered metrics, shared by callers with the same queue patterns. `lock` serializes scrapes."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self._patterns: list[str] | None = None
        self._text = b""
        self._read_s = 0.0

    def get(self, patterns: list[str]) -> bytes | None:
        """Return the cached metrics for these queue patterns, if they are fresh."""
        is_fresh = patterns == self._patterns and time.monotonic() - self._read_s < FRESH_S
        return self._text if is_fresh else None

    def put(self, patterns: list[str], text: bytes) -> None:
        """Cache the rendered metrics for these queue patterns."""
        self._patterns, self._text, self._read_s = patterns, text, time.monotonic()


async def report_periodically(client: ClusterClient, meter: Meter) -> None:
    """Report this gateway's metrics to the replica periodically, so that a scrape of another gateway includes them."""
    while True:
        with suppress(ClusterError):
            await client.metrics(meter.name, meter.read(client.in_flight), timeout_ms=TIMEOUT_MS)
        await asyncio.sleep(REPORT_INTERVAL_S)


CACHE = web.AppKey("metrics_cache", Cache)


async def get_metrics(request: web.Request) -> web.Response:
    """Get this node's metrics in Prometheus's text format."""
    app = request.config_dict
    cache, patterns = app[CACHE], authorize(request, ListQueues(), local=True).patterns
    async with cache.lock:
        text = cache.get(patterns)
        if text is None:
            text = await _read(request)
            cache.put(patterns, text)
    headers = {"Content-Type": CONTENT_TYPE_PLAIN_0_0_4, "Cache-Control": "no-store", "Server": SERVER}
    if quality(request.headers.get("Accept-Encoding", ""), "gzip", "*") > 0:
        text, headers["Content-Encoding"] = await asyncio.to_thread(gzip.compress, text, 1), "gzip"
    return web.Response(body=text, headers=headers | {"Vary": "Accept-Encoding"})


async def _read(request: web.Request) -> bytes:
    client, meter = request.config_dict[CLIENT], request.config_dict[METER]
    timeout_ms = min(TIMEOUT_MS, request.config_dict[SETTINGS].request_timeout_ms)
    own, shard, queues = meter.read(client.in_flight), None, []
    gateways = {meter.name: own}
    try:
        reported = await client.metrics(meter.name, own, timeout_ms=timeout_ms)
        shard, gateways = reported.shard, reported.gateways | gateways
        if shard.role == "leader":
            queues = await _read_queues(request, timeout_ms)
        problems = await find_problems(request)
    except ClusterError as error:
        problems = without_queues(client, error)
    status = client.status()
    scrape = Scrape(status.node, status, shard, gateways, queues, shard.clock_ms if shard is not None else 0, problems)
    return await asyncio.to_thread(render, scrape)


async def _read_queues(request: web.Request, timeout_ms: int) -> list[QueueInfo]:
    queues, wanted = list[QueueInfo](), request[GRANT].bound(ListQueues(limit=PAGE, oldest=True))
    while len(queues) < QUEUES_MAX:
        after = queues[-1].queue if queues else ""
        look = await continue_local_read(request, msgspec.structs.replace(wanted, after=after), timeout_ms)
        if not isinstance(look.outcome, QueueList) or not look.outcome.queues:
            break
        queues += look.outcome.queues
    return queues


ROUTES = (Route("GET", "/metrics", get_metrics, Right.OBSERVE, None, {200: None}),)
