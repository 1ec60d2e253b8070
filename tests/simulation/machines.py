"""Simulated machines that each run the product's shard process and gateway process.

`ReplicaProcess`, `Replica`, `Engine`, `Peers` and `ShardClient` are the real classes. Within `World.installed`, the
clock, random numbers, the store's disk, sockets and process exit are replaced underneath them.
"""

import asyncio
import logging
import random
import secrets
import signal
import socket
import sys
import time
import types
import warnings
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from math import ceil, inf
from typing import Any, Literal, NoReturn, cast
from unittest.mock import patch

import msgspec
import structlog

import trimaran.cluster.client.client
import trimaran.cluster.client.links
import trimaran.cluster.client.merging
import trimaran.cluster.leader.leadership
import trimaran.cluster.leader.wall_clocks
import trimaran.cluster.metrics
import trimaran.cluster.network.peers
import trimaran.cluster.replica.levels
import trimaran.cluster.replica.lifecycle
import trimaran.cluster.replica.parts
import trimaran.cluster.replica_process.factory
import trimaran.cluster.replica_process.gateways
import trimaran.cluster.replica_process.process
import trimaran.cluster.runtime.machine_clock
import trimaran.cluster.runtime.process
from tests.simulation.broken import Variant
from tests.simulation.cluster_time import EPOCH_MS
from tests.simulation.disk import Disk, DiskStore
from tests.simulation.disk_space import HANDOVER_BACKOFF_S
from tests.simulation.event_loop import Killed, Process, Scheduler
from tests.simulation.levels import level_of
from tests.simulation.network import Network, Socket
from tests.simulation.oracle import Oracle
from tests.simulation.plan import Plan
from tests.simulation.safeguards import triggered_by
from tests.storage.model.filter_indexes import FILTER_INDEXES_MAX, WINDOW_MS
from trimaran.cluster.client.client import ShardClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.links import NO_QUORUM_S
from trimaran.cluster.client.merging import Request, Waiter
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.metrics import LAG_PROBE_S
from trimaran.cluster.network import leader_probe
from trimaran.cluster.network.connection import Connection
from trimaran.cluster.network.peers import PING_S, SILENCE_S
from trimaran.cluster.network.wire import Hello, Report
from trimaran.cluster.raft.membership import ChangeRefusedError
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.replica import damage_recorder, identity, remembered_members
from trimaran.cluster.replica.host import ReplicaHost, ReplicaSettings
from trimaran.cluster.replica.levels import UnsupportedLevelError
from trimaran.cluster.replica.lifecycle import Lifecycle
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.stub import RepairStub
from trimaran.cluster.replica.timekeeping import REFERENCE_META
from trimaran.cluster.replica_config import ReplicaConfig
from trimaran.cluster.replica_process.gateways import REPORT_S
from trimaran.cluster.replica_process.process import ReplicaProcess
from trimaran.cluster.runtime.time_slices import TimeSlice
from trimaran.storage import machine as rules
from trimaran.storage.base.protocols import StorageFailure
from trimaran.storage.filters import indexer
from trimaran.storage.levels import LEVEL_MIN
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.send import Send
from trimaran.storage.queries import queues as queue_queries
from trimaran.storage.rules import filter_indexes

RESTART_S = (0.3, 1.5)
"""Delay before a node that has exited is restarted, as systemd would do."""
HOP_S = (0.0001, 0.0005)
"""One-way latency between a client and a gateway."""
LINE_MAX = 240
"""Maximum length of a transcript line."""
DRAIN_S = 20.0
"""How long a stopping gateway waits for its requests in flight."""
SIDE_FILE_FUNCTIONS = {
    damage_recorder: ("read_damage_record", "write_damage_record", "remove_damage_record"),
    remembered_members: ("read_members", "write_members"),
    trimaran.cluster.replica.lifecycle: ("quarantine_store",),
}
"""The functions for the files beside a store, by user. Each is replaced by the disk's method of the same name."""
RETRYABLE = ("change_under_way", "no_majority_left", "no_heir", "too_many_members")
"""Codes of membership refusals that are worth retrying."""
INDEXING_MESSAGES_MAX = 8
"""Number of messages that a leader indexes for filters in one step."""
STEP_WAIT_S = 8.0
"""How long a step of the wall clocks must last before the calendar follows it."""
HANG_S = 5.0
"""Timeout after which a client gives up on a machine without power."""

# Small limits, so that they are reached all the time. On a slow network the window must still carry the load.
_TIGHT = Tuning(
    batch_bytes=1500,
    batch_entries=4,
    window_messages=3,
    window_bytes=4500,
    apply_entries=5,
    apply_bytes=2000,
    cache_bytes=500,
    log_retention_s=2.0,
    snapshot_chunk_bytes=700,
    snapshot_request_bytes=2000,
    snapshot_tick_bytes=1400,
    snapshot_poll_s=0.02,
    snapshot_timeout_s=2.0,
    snapshot_linger_s=1.0,
)
TUNINGS = {
    "plain": Tuning(),
    "tight": _TIGHT,
    "far": replace(_TIGHT, window_messages=12, window_bytes=8000, snapshot_request_bytes=8000, snapshot_linger_s=3.0),
    "brief": replace(
        _TIGHT,
        snapshot_chunk_bytes=1 << 20,
        snapshot_request_bytes=1 << 22,
        snapshot_tick_bytes=1 << 20,
        window_messages=64,
        window_bytes=1 << 20,
    ),
}


class BrokenError(Exception):
    """A client's connection to a gateway broke. The request may or may not have taken effect."""


class Failed(Killed):
    """A process exited with a fatal error."""

    def __init__(self, event: str, error: BaseException) -> None:
        super().__init__(f"{event}: {type(error).__name__}: {error}")
        self.error = error


class RecordingClient(ShardClient):
    """A client that records the ID under which a task's operation was sent. A merged operation has no ID of its own."""

    def __init__(self, node: str, own: str, oracle: Oracle) -> None:
        super().__init__(node, own)
        self._oracle = oracle
        self._requests: dict[asyncio.Task[Any] | None, Request] = {}

    def begin(self, operation: Operation, block: bytes, waiter: Waiter, timeout_ms: int) -> Request:
        request = self._requests[asyncio.current_task()] = super().begin(operation, block, waiter, timeout_ms)
        return request

    def pop_seq(self, task: asyncio.Task[Any] | None) -> int | None:
        request = self._requests.pop(task, None)
        return None if request is None or request.merge_key else request.seq

    def _complete(self, call: Any, reply: Reply) -> None:
        if call.requests[0].merge_key:
            self._oracle.count("merged", len(call.requests) - 1)
            self._oracle.answered(self._session, call.seq, call.operation, reply)
        super()._complete(call, reply)


class Machine:
    """One machine. Its clocks and its disk outlive its processes."""

    def __init__(self, name: str, network: Network, disk: Disk, pace: float, skew_s: float, level_max: int) -> None:
        self.name, self.network, self.disk = name, network, disk
        self.pace, self.skew_s = pace, skew_s
        self.level_max = self.installed_level_max = level_max
        """The highest level of the running release, and of the release that the next start will run."""
        self.boot_s = random.Random(f"boot {name}").uniform(10.0, 1e6)
        self.rebooted_s = 0.0
        """The reading of the monotonic clock from which the uptime counts."""
        self.boots = self.clocks_read_in_boot = 0
        self.has_stepped = False
        """Whether the wall clock has gained on the boot clock since a replica with cluster time last read both."""
        self.has_missed_pause = False
        """Whether, since then, the node was down during a pause of the other machines that its own clocks counted."""
        self.shard: Process | None = None
        self.gateway: Process | None = None
        self.client: RecordingClient | None = None
        self.lifecycle: Lifecycle | None = None
        self.asked: dict[asyncio.Future[Any], None] = {}
        self.jumped_s = 0.0
        self.is_dark = False
        self.is_member = True
        self.is_stopping = False
        self.rest_s = 0.0
        self.starts = 0

    def step_clock(self, step_s: float) -> None:
        """Set the wall clock."""
        self.skew_s += step_s
        self.has_stepped |= step_s > 0

    def correct_clock(self) -> None:
        """End a temporary error of the wall clock."""
        self.step_clock(-self.jumped_s)
        self.jumped_s = 0.0

    @property
    def is_up(self) -> bool:
        return self.shard is not None

    @property
    def replica(self) -> Replica | None:
        """The running replica, or None if the node is down or its store is damaged."""
        replica = self.lifecycle.replica if self.lifecycle is not None else None
        return replica if isinstance(replica, Replica) else None

    @property
    def leads(self) -> bool:
        return self.replica is not None and self.replica.engine.core.is_leader


class SimulatedTime:
    """Replaces the module `time` with the clocks of the calling process's machine."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._clockwork = scheduler

    def monotonic(self) -> float:
        # `Process.monotonic`, inlined because it is called very often.
        scheduler = self._clockwork
        process: Any = scheduler.current
        machine = process.machine
        return machine.boot_s + (scheduler.now_s + process._spent_s) * machine.pace  # type: ignore[no-any-return]

    CLOCK_BOOTTIME = time.CLOCK_BOOTTIME

    def clock_gettime(self, clock: int) -> float:
        """Return the time since the boot."""
        assert clock == self.CLOCK_BOOTTIME
        process: Any = self._clockwork.current
        return self.monotonic() - process.machine.rebooted_s  # type: ignore[no-any-return]

    def time_ns(self) -> int:
        process = self._clockwork.current
        assert process is not None
        return int((EPOCH_MS / 1000 + self._clockwork.skipped_s + process.now_s() + process.machine.skew_s) * 1e9)


class World:
    """All machines, and the clients outside them."""

    def __init__(self, plan: Plan, variant: Variant, oracle: Oracle, log: Callable[[str, str], None] | None) -> None:
        self.plan, self.variant, self.oracle = plan, variant, oracle
        self.scheduler = Scheduler()
        self.network = Network(self.scheduler, plan.chance, plan.delay_s, plan.grain_s)
        self.rng = random.Random(f"world {plan.chance}")
        self.machines: dict[str, Machine] = {}
        self.names = list(plan.names)
        """Includes removed machines, because names are never reused."""
        for name, skew_s, pace in zip(plan.names, plan.skews_s, plan.paces, strict=True):
            self.machines[name] = self._machine(name, skew_s, pace)
        outside = Machine("outside", self.network, variant.disk(self.rng, plan.commit_s, 0.0), 1.0, 0.0, plan.level_max)
        self.outside = Process(self.scheduler, "clients", outside, self._client_failed)
        self.outside.loop.set_exception_handler(self._client_surprised)
        self._log = log
        self.counts: dict[str, int] = {}
        self.tuning = variant.tuning(TUNINGS[plan.tuning])
        self.healed = 0
        self.stepped_s = 0.0
        """The sum of the lasting steps of all wall clocks."""
        self.story_over_s = 0.0
        """Only one scenario runs at a time (`tests.simulation.scenarios`)."""
        self.changes = 0
        """Membership changes in progress."""
        self.is_upgrading = False
        """Whether any node has changed its release (`tests.simulation.upgrades`)."""
        self.has_foreign_nodes = False
        """Whether a node from another cluster is present, so that conflicts between replicas are expected."""
        oracle.time.true_ms = lambda: EPOCH_MS + (self.scheduler.skipped_s + self.present.now_s()) * 1000
        oracle.time.running_ms = lambda: self.present.now_s() * 1000
        oracle.is_clock_unreliable = self._is_clock_unreliable

    def _is_clock_unreliable(self, name: str) -> bool:
        """Whether a machine has missed what happened to cluster time, or a step of its clock before a reboot."""
        machine = self.machines.get(name)
        if machine is None or machine.disk.meta(REFERENCE_META) is None:
            return True
        is_outdated = machine.has_missed_pause or machine.disk.last_index < self.oracle.applied_index
        return is_outdated or (machine.has_stepped and machine.clocks_read_in_boot != machine.boots)

    def _machine(self, name: str, skew_s: float, pace: float) -> Machine:
        disk = self.variant.disk(random.Random(f"disk {self.plan.chance} {name}"), self.plan.commit_s, self.plan.copy_s)
        level_max = min((other.installed_level_max for other in self.machines.values()), default=self.plan.level_max)
        return Machine(name, self.network, disk, pace, skew_s, level_max)

    # --- patches of the product's environment -------------------------------------------------------------------------

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Patch the product's code to run in this world, for the duration of the context."""
        clock = SimulatedTime(self.scheduler)
        chance = types.SimpleNamespace(Random=self._chance, randbits=lambda count: self._chance().getrandbits(count))
        with ExitStack() as stack:
            stack.enter_context(warnings.catch_warnings())
            warnings.simplefilter("ignore", RuntimeWarning)  # a killed process leaves coroutines that never started

            def put(module: Any, **values: Any) -> None:
                stack.enter_context(patch.multiple(module, **values))

            sockets = types.SimpleNamespace(**{**vars(socket), "socket": lambda family, kind: Socket(self.network)})
            stands_for: dict[str, tuple[Any, Any]] = {"time": (time, clock), "socket": (socket, sockets)}
            stands_for |= {"random": (random, chance), "secrets": (secrets, chance)}
            for name, module in list(sys.modules.items()):
                for library, (real, simulated) in stands_for.items():
                    if name.startswith("trimaran.cluster.") and getattr(module, library, None) is real:
                        put(module, **{library: simulated})
            put(trimaran.cluster.replica_process.factory, DiskStore=self._open_store, Replica=self._make_replica)
            put(
                trimaran.cluster.replica_process.process,
                Lifecycle=self._make_lifecycle,
                Tuning=self._tune,
                fail=self._fail,
            )
            # Sets of connections would otherwise be ordered by memory address.
            create = Connection.__init__

            def numbered(connection: Any, *arguments: Any, **options: Any) -> None:
                self.network.connections_made += 1
                connection.number = self.network.connections_made
                create(connection, *arguments, **options)

            put(Connection, __init__=numbered, __hash__=lambda connection: getattr(connection, "number", 0))
            ease = self.plan.ease
            put(trimaran.cluster.network.peers, PING_S=PING_S * ease, SILENCE_S=SILENCE_S * ease)
            put(leader_probe, tcp_state=lambda connection: connection.transport and connection.transport.tcp_state())
            put(trimaran.cluster.replica_process.gateways, REPORT_S=REPORT_S * ease)
            put(trimaran.cluster.client.links, NO_QUORUM_S=NO_QUORUM_S * ease, SILENCE_S=SILENCE_S * ease)
            put(trimaran.cluster.leader.leadership, HANDOVER_BACKOFF_S=HANDOVER_BACKOFF_S)
            put(trimaran.cluster.client.client, time_slice=TimeSlice())  # the global one has used a different clock
            put(trimaran.cluster.client.merging, IN_FLIGHT_MAX=2)  # so that a few clients suffice for merging
            put(trimaran.cluster.metrics, LAG_PROBE_S=LAG_PROBE_S * 100)
            for module, names in SIDE_FILE_FUNCTIONS.items():
                put(module, **{name: partial(self._beside, name) for name in names})
            put(trimaran.cluster.runtime.process, fail=self._fail)
            put(
                trimaran.cluster.runtime.machine_clock,
                is_synchronized=lambda: False,
                boot_id=lambda: str(self.present.machine.boots),
            )
            put(trimaran.cluster.leader.wall_clocks, STABLE_S=STEP_WAIT_S)
            put(trimaran.cluster.replica.parts, machine=_Rules(self.oracle), Engine=self.variant.engine)
            put(filter_indexes, FILTER_INDEXES_MAX=FILTER_INDEXES_MAX, FILTER_INDEX_WINDOW_MS=WINDOW_MS)
            put(queue_queries, FILTER_INDEX_WINDOW_MS=WINDOW_MS)  # a receive refreshes its index after half the window
            put(indexer, INDEXING_MESSAGES_MAX=INDEXING_MESSAGES_MAX)
            put(trimaran.cluster.client.client, level_of=level_of)
            put(trimaran.cluster.replica.levels, level_of=level_of)
            put(trimaran.cluster.client.links, Hello=self._of_own_release(Hello))
            put(RepairStub, report=self._of_own_release(RepairStub.report))
            for module, values in self.variant.patches.items():
                put(module, **values)
            stack.enter_context(self._logging())
            try:
                yield
            finally:
                self.end()

    def end(self) -> None:
        """Stop the simulation, and kill all processes."""
        for machine in self.machines.values():
            for process in (machine.shard, machine.gateway):
                if process is not None:
                    process.kill()
        self.outside.kill()
        # A run that ended with an exception leaves its loop as the running one, which breaks later asyncio tests.
        self.scheduler.running = None
        asyncio._set_running_loop(None)

    @contextmanager
    def _logging(self) -> Iterator[None]:
        before = structlog.get_config()
        structlog.configure(
            processors=[self._note],
            wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
            logger_factory=structlog.ReturnLoggerFactory(),
            cache_logger_on_first_use=False,
        )
        try:
            yield
        finally:
            structlog.configure(**before)

    def _note(self, _logger: Any, _method: str, event: dict[str, Any]) -> str:
        process = self.scheduler.current
        if process is not None and not process.is_dead:  # ignore output from the cleanup code of killed processes
            if safeguard := triggered_by(event):
                self.oracle.count(safeguard)
            if self._log is not None:
                self.say(process.name, event.pop("event") + "".join(f" {key}={value}" for key, value in event.items()))
        raise structlog.DropEvent

    def say(self, who: str, text: str, subject: object = "") -> None:
        """Add a line to the transcript."""
        if self._log is not None:
            self._log(who, f"{text}{subject}"[:LINE_MAX])

    @property
    def present(self) -> Process:
        assert self.scheduler.current is not None
        return self.scheduler.current

    def _chance(self) -> random.Random:
        process = self.present
        return random.Random(f"{self.plan.chance} {process.name} {process.machine.starts}")

    def _of_own_release(self, make: Callable[..., Hello | Report]) -> Callable[..., Hello | Report]:
        """Wrap `make`, so that its hello or report announces the highest level of the calling machine's release."""

        def wrapped(*args: Any, **kwargs: Any) -> Hello | Report:
            return msgspec.structs.replace(make(*args, **kwargs), level_max=self.present.machine.level_max)

        return wrapped

    def _open_store(self, directory: Any, **_: Any) -> DiskStore:
        process = self.present
        return process.machine.disk.open(process, self.oracle)

    def _beside(self, name: str, directory: Any, *args: Any) -> Any:
        """Return the replacement for one of the lifecycle's functions on the files beside its store."""
        return getattr(self.present.machine.disk, name)(*args)

    def _make_lifecycle(self, *args: Any, **kwargs: Any) -> Lifecycle:
        lifecycle = self.present.machine.lifecycle = object.__new__(Lifecycle)  # registered before it opens the store
        lifecycle.replica = None  # type: ignore[assignment]
        Lifecycle.__init__(lifecycle, *args, **kwargs)
        return lifecycle

    def _make_replica(
        self, name: str, members: Any, store: Any, host: ReplicaHost, settings: ReplicaSettings, **kwargs: Any
    ) -> Replica:
        if not self.has_foreign_nodes:
            host.on_conflict = lambda node, words: self.oracle.violate("replicas agree", words)
        settings = replace(settings, level_max=self.present.machine.level_max)
        replica: Replica = self.variant.replica(self.oracle, name, members, store, host, settings, **kwargs)
        self.oracle.began(replica)
        return replica

    def _tune(self, **given: Any) -> Tuning:
        return replace(self.tuning, **given)

    def _fail(self, event: str, error: BaseException, **_: object) -> NoReturn:
        raise Failed(event, error)

    # --- machines -----------------------------------------------------------------------------------------------------

    def boot(self, machine: Machine) -> None:
        """Start the machine's node, if it is not running."""
        if machine.is_up or machine.is_dark or machine.rest_s == inf:
            return
        machine.starts += 1
        machine.level_max = machine.installed_level_max
        machine.is_stopping, machine.rest_s = False, 0.0
        shard = machine.shard = Process(self.scheduler, f"{machine.name} shard", machine, self._ended)
        gateway = machine.gateway = Process(self.scheduler, f"{machine.name} gateway", machine, self._ended)
        gateway.dispatch(lambda: gateway.loop.create_task(self._run_gateway(machine)))
        shard.dispatch(self._run_shard, shard)

    def boot_soon(self, machine: Machine, within_s: float = 0.0) -> None:
        low_s, high_s = RESTART_S
        self.scheduler.later(within_s + self.rng.uniform(low_s, high_s), self.boot, machine)

    def _run_shard(self, process: Process) -> None:
        plan, name, disk = self.plan, process.machine.name, process.machine.disk
        disk.founders = disk.founders or sorted({*self.members(), name})
        peers = {other: address(other) for other in disk.founders}
        config = ReplicaConfig(
            parent=0,
            node=name,
            cluster=identity.initial_identity(name, peers).cluster,
            shard=0,
            directory=f"/simulated/{name}",
            socket=f"/simulated/{name}/socket",
            listen=address(name),
            peers=peers,
            founders=disk.founders,
            store_bytes_max=1 << 30,
            disk_reserve_bytes=1 << 20,
            scrub_interval_ms=plan.scrub_ms,
            scrub_bytes_per_s=1 << 24,
            heartbeat_ms=plan.heartbeat_ms,
            election_min_ms=plan.election_min_ms,
            election_max_ms=plan.election_max_ms,
            gateways=0,
            auto_finish_upgrade=plan.auto_finish,
        )
        try:
            shard = ReplicaProcess(config)
        except (StorageFailure, UnsupportedLevelError) as error:
            raise Failed("cannot use the store", error) from error

        def over(task: asyncio.Task[None]) -> None:
            error = task.exception()
            self._ended(process, Killed("stopped") if error is None else Failed("shard failed", error))

        process.loop.create_task(shard.run()).add_done_callback(over)

    async def _run_gateway(self, machine: Machine) -> None:
        trimaran.cluster.runtime.process.exit_on_unhandled_error(asyncio.get_running_loop())
        name = machine.name
        client = RecordingClient(name, f"unix:/simulated/{name}/socket", self.oracle)
        client.start()
        machine.client = client

    def _ended(self, process: Process, cause: BaseException) -> None:
        """Handle the exit of a process, which takes its whole node down."""
        machine = process.machine
        if process.is_dead:
            return
        self.say(process.name, f"ended: {cause}")
        self.oracle.process_ended(machine, process.name, cause)
        self.crash(machine)
        if machine.disk.trouble is not None and machine.disk.trouble.steps <= 0:
            machine.disk.trouble = None
        if machine.rest_s < inf:
            self.boot_soon(machine, machine.rest_s)

    def crash(self, machine: Machine, *, power: bool = False) -> None:
        """Kill the node immediately, by SIGKILL or by a power failure."""
        for process in (machine.shard, machine.gateway):
            if process is not None:
                process.kill()
        machine.disk.stop()
        if power:
            machine.is_dark = True
            self.network.power_off(machine.name)
            machine.disk.lose_power()
        for process in (machine.shard, machine.gateway):
            if process is not None and not power:
                self.network.end_process(process)
        machine.shard = machine.gateway = machine.client = machine.lifecycle = None
        requested, machine.asked = list(machine.asked), {}
        for future in requested:
            delay_s = HANG_S if power else self.rng.uniform(*HOP_S)
            self.scheduler.later(delay_s, self.outside.dispatch, _break, future)

    def restore_power(self, machine: Machine) -> None:
        if machine.is_dark:
            machine.is_dark = False
            machine.boots += 1
            self.network.power_on(machine.name)

    def stop(self, machine: Machine, rest_s: float) -> None:
        """Stop a node gracefully with SIGTERM, as the supervisor does, and restart it `rest_s` after it has exited.

        The gateway exits once it has responded to all requests.
        """
        shard, gateway, client = machine.shard, machine.gateway, machine.client
        if shard is None or gateway is None or machine.is_stopping:
            return
        machine.is_stopping, machine.rest_s = True, rest_s
        term = shard.signals.get(signal.SIGTERM)
        if term is None or client is None:
            self._ended(shard, Killed("stopped before it had started"))
            return

        async def close() -> None:
            began_s = gateway.now_s()
            while machine.asked and gateway.now_s() - began_s < DRAIN_S:
                await gateway.rest(0.01)
            await client.close()
            self.scheduler.at(gateway.now_s(), None, end)

        def end() -> None:
            if not gateway.is_dead:
                gateway.kill()
                self.network.end_process(gateway)
                machine.client = None

        shard.dispatch(term)
        gateway.dispatch(lambda: gateway.loop.create_task(close()))

    def heal(self) -> None:
        """End all faults and start the nodes that are down. A corrupted disk is replaced once the damage is
        detected.
        """
        self.healed += 1
        self.say("", "--- all is healed")
        self.network.blocked.clear()
        self.network.slow_s.clear()
        self.network.bytes_per_s.clear()
        self.network.unblock([])
        for machine in self.machines.values():
            machine.disk.heal()
            machine.correct_clock()
            machine.rest_s = 0.0
            self.restore_power(machine)
            for process in (machine.shard, machine.gateway):
                if process is not None:
                    process.resume()
            self.boot(machine)

    def remember(self) -> bool:
        """Return whether every machine's disk still has its replica's votes and acknowledgements."""
        return all(machine.disk.meta("born") in (b"0", b"1") for machine in self.machines.values())

    def members(self) -> list[str]:
        """Return the cluster's members, as the operator knows them."""
        return [name for name, machine in self.machines.items() if machine.is_member]

    async def join(self) -> None:
        """Add a machine to the cluster, retrying until it is a member."""
        number = len(self.names) + 1
        name = f"n{number}"
        self.names.append(name)
        chance = random.Random(f"machine {self.plan.chance} {name}")
        machine = self.machines[name] = self._machine(name, chance.uniform(-0.5, 0.5), chance.uniform(0.9999, 1.0001))
        machine.skew_s += self.stepped_s
        machine.is_member = False
        self.boot(machine)
        await self._change("add", name)
        machine.is_member = True

    async def leave(self, name: str) -> None:
        """Remove a machine from the cluster and power it off, unless the cluster refuses."""
        if await self._change("remove", name):
            machine = self.machines[name]
            machine.rest_s = inf
            self.crash(machine)
            del self.machines[name]

    async def _change(self, verb: Literal["add", "remove"], name: str) -> bool:
        """Request a membership change through any gateway, until it succeeds or is refused."""
        self.changes += 1
        try:
            return await self._persist(verb, name)
        finally:
            self.changes -= 1

    async def _persist(self, verb: Literal["add", "remove"], name: str) -> bool:
        while True:
            at = self.rng.choice([other for other in self.members() if other != name])
            try:
                await self.through(at, lambda client: client.change_members(verb, name, address(name), timeout_ms=2000))
            except ChangeRefusedError as refused:
                self.say("", f"--- {verb} {name} is refused: {refused}")
                self.oracle.count(f"refused {refused.code}")
                if refused.code not in RETRYABLE:
                    return False
            except ClusterError, BrokenError:
                pass
            else:
                self.say("", f"--- {verb} {name} is done")
                self.oracle.count(f"done {verb}")
                return True
            await self.outside.rest(0.2)

    def leader(self) -> Machine | None:
        """The leader of the highest term."""
        leaders = [machine for machine in self.machines.values() if machine.leads]
        return max(
            leaders,
            key=lambda machine: machine.replica.engine.core.current_term if machine.replica else 0,
            default=None,
        )

    # --- clients ------------------------------------------------------------------------------------------------------

    def spawn(self, coroutine: Any) -> None:
        """Start a task outside all machines. An error in it ends the run."""

        def over(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None and self.oracle.trouble is None:
                self.oracle.trouble = task.exception()
                self.scheduler.halt()

        def begin() -> None:
            self.outside.loop.create_task(coroutine).add_done_callback(over)

        self.outside.dispatch(begin)

    async def ask(self, name: str, operation: Operation, block: bytes = b"", *, timeout_ms: int = 10_000) -> Reply:
        """Submit an operation through the gateway of machine `name`.

        Raises `BrokenError` if the connection breaks or is refused, and any `ClusterError` that the gateway raises.
        """

        async def submit(client: RecordingClient) -> Reply:
            session, task, asked_s = client._session, asyncio.current_task(), self.scheduler.now_s
            self.say(f"{name} gateway", "is asked: ", operation)
            try:
                reply = await client.submit(operation, block, timeout_ms=timeout_ms)
            except ClusterError as trouble:
                seq = client.pop_seq(task)
                self.say(f"{name} gateway", f"{seq or 'merged'} is {trouble.outcome}: {trouble}")
                if trouble.outcome == "not_done" and seq is not None:
                    self.oracle.denied(session, seq)
                elif trouble.outcome == "not_done" and isinstance(operation, Send) and not operation.keys:
                    self.oracle.never_sent(operation, block)
                raise
            seq = client.pop_seq(task)
            waited_s, kind = self.scheduler.now_s - asked_s, type(operation).__name__
            self.say(f"{name} gateway", f"answers {kind} {seq or 'merged'} after {waited_s:.4f} s: ", reply.outcome)
            if seq is not None:
                self.oracle.answered(session, seq, operation, reply)
            else:
                self.oracle.answered_together(operation, block, reply)
            return reply

        return await self.through(name, submit, level_of(operation))

    async def through[T](self, name: str, work: Callable[[RecordingClient], Awaitable[T]], level: int = LEVEL_MIN) -> T:
        """Run `work` in the gateway of machine `name`. Raises `BrokenError`, and any error of `work`.

        A gateway whose release does not support `level` has no route for the work.
        """
        machine, scheduler = self.machines.get(name), self.scheduler
        answer: asyncio.Future[T] = self.outside.loop.create_future()
        serving: list[asyncio.Task[None]] = []
        if machine is None:
            raise BrokenError("there is no such machine any more")

        def settle(result: T | None, error: Exception | None) -> None:
            if answer.done():
                return
            if error is not None:
                answer.set_exception(error)
            else:
                answer.set_result(cast(T, result))

        async def serve() -> None:
            client, process = machine.client, scheduler.current
            assert client is not None
            assert process is not None
            result: T | None = None
            error: Exception | None = None
            try:
                result = await work(client)
            except (ClusterError, ChangeRefusedError) as trouble:
                error = trouble
            machine.asked.pop(answer, None)
            scheduler.at(process.now_s() + self.rng.uniform(*HOP_S), self.outside, settle, result, error)

        def arrive() -> None:
            gateway = machine.gateway
            if machine.is_dark:
                scheduler.later(HANG_S, self.outside.dispatch, _break, answer)
            elif gateway is None or machine.client is None or machine.is_stopping or machine.level_max < level:
                self.outside.dispatch(_break, answer)
            else:
                machine.asked[answer] = None
                gateway.dispatch(lambda: serving.append(gateway.loop.create_task(serve())))

        def leave() -> None:
            gateway = machine.gateway
            if serving and gateway is not None and not gateway.is_dead:
                gateway.dispatch(serving[0].cancel)

        arrives_s, beat_s = self.outside.now_s() + self.rng.uniform(*HOP_S), self.plan.beat_s
        scheduler.at(ceil(arrives_s / beat_s) * beat_s if beat_s else arrives_s, None, arrive)
        try:
            return await answer
        except asyncio.CancelledError:
            machine.asked.pop(answer, None)
            scheduler.at(self.outside.now_s() + self.rng.uniform(*HOP_S), None, leave)
            raise

    def _client_failed(self, process: Process, cause: BaseException) -> None:
        raise cause

    def _client_surprised(self, _loop: Any, context: dict[str, Any]) -> None:
        self.oracle.trouble = context.get("exception") or RuntimeError(context["message"])
        self.scheduler.halt()


def address(name: str) -> str:
    """Return the address of the shard of machine `name`."""
    return f"{name}:7001"


def _break(future: asyncio.Future[Any]) -> None:
    if not future.done():
        future.set_exception(BrokenError("the connection broke"))


class _Rules:
    """Wraps `storage.machine`, so that the oracle sees every applied entry."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle

    def __getattr__(self, name: str) -> Any:
        return getattr(rules, name)

    def apply(self, state: DiskStore, index: int, entry: bytes) -> rules.Result:
        result = rules.apply(state, index, entry)
        self._oracle.applied(state, index, entry, result)
        return result
