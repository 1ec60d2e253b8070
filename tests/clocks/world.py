"""Machines, the true time, and the checks that compare the cluster's times with it.

Raft is reduced to its outcome: a connected majority has a leader with the latest log, and replicates at once. Clients
start timers at every moment, so any gain of cluster time on the true time ends one of them early.
"""

from collections.abc import Iterator
from itertools import permutations
from typing import NamedTuple

from tests.clocks import replica
from tests.clocks.shard import INTERVAL_MS, KEEP_MS, Log, Shard, advance, back_up

START_MS = 20_000 * INTERVAL_MS - 100_000
"""Shortly before an occurrence of the schedules."""
UPTIME_S = 600
"""Nodes start so long after a boot that they accept any downtime."""
TOLERANCE_MS = 100


class Violation(Exception):
    """Its arguments are the name of the broken promise, and the details."""


class Node(NamedTuple):
    is_leader: bool = False
    process: bytes = b""
    is_away: bool = False
    """Whether the process runs, but has no connection."""
    reference: bytes | None = None
    log: Log = Log()
    has_latest_log: bool = True
    error_ms: int = 0
    """How far the wall clock is ahead of the true time."""
    boot: int = 0
    booted_ms: int | None = None
    """None while the machine is off."""
    seen: tuple[int, int, int] | None = None
    """The boot, the error and the wall clock's distance from cluster time, when the node last had cluster time."""
    hidden_ms: int = 0
    """How far the wall clock has fallen behind without any evidence. Its correction looks like a downtime."""
    was_synchronized: bool = False


class World(NamedTuple):
    nodes: tuple[Node, ...]
    has_time_service: bool
    """Whether the correct clocks report themselves as synchronized."""
    true_ms: int = START_MS
    term: int = 0
    lost_ms: int = 0
    """How far cluster time is behind the true time."""
    shard: Shard = Shard()
    created_ms: int | None = None
    """No occurrence up to this time was ever due. None lets the next leader create the schedules."""
    points: tuple = ()


def clocks_of(world: World, node: Node) -> replica.Clocks:
    uptime_s = UPTIME_S + (world.true_ms - node.booted_ms) // 1000
    return replica.Clocks(uptime_s, world.true_ms + node.error_ms, world.has_time_service and not node.error_ms)


def settle(world: World, *, has_waited: bool = False) -> Iterator[World]:
    """Yield the result for each possible leader and order of responses. Raises `Violation`."""
    present = [node for node in world.nodes if node.process and not node.is_away]
    voting = [node for node in present if node.log.last_ms or node.has_latest_log]
    if 2 * len(voting) <= len(world.nodes):
        yield world._replace(nodes=tuple(_alone(world, node) for node in world.nodes))
        return
    absent = tuple(_alone(world, node) for node in world.nodes if not node.process or node.is_away)
    if any(node.is_leader for node in present):
        orders = [sorted(present, key=lambda node: not node.is_leader)]
    else:
        orders = [each for each in dict.fromkeys(permutations(present)) if each[0].has_latest_log]
    for leader, *followers in orders:
        yield _serve(world, leader, followers, absent, has_waited)


def step_down(world: World, node: Node) -> Node:
    if not node.is_leader:
        return node
    return node._replace(is_leader=False, process=replica.start_term(node.process, clocks_of(world, node)))


def _alone(world: World, node: Node) -> Node:
    if not node.process:
        return node
    node = step_down(world, node)
    process, reference, response = replica.follow(node.process, node.reference, clocks_of(world, node), node.log)
    if not response.clock_ms:
        return node
    return _observed(world, node, response.clock_ms, process=process, reference=reference)


def _observed(world: World, node: Node, now_ms: int, **changes) -> Node:
    """Account for a clock that fell behind during a reboot, or before a wipe, and still shows a plausible time."""
    offset_ms, hidden_ms = world.true_ms + node.error_ms - now_ms, node.hidden_ms
    was_synchronized = node.was_synchronized or (world.has_time_service and not node.error_ms)
    if was_synchronized:
        hidden_ms = 0
    elif node.seen is None:
        hidden_ms = max(0, -node.error_ms)
    elif node.seen[0] != node.boot and offset_ms >= node.seen[2] - 60_000:
        hidden_ms += max(0, node.seen[1] - node.error_ms)
    hidden_ms, seen = min(hidden_ms, max(0, -node.error_ms)), (node.boot, node.error_ms, offset_ms)
    return node._replace(seen=seen, hidden_ms=hidden_ms, was_synchronized=was_synchronized, **changes)


def _serve(world: World, leader: Node, followers: list[Node], absent: tuple[Node, ...], has_waited: bool) -> World:
    size, term, present = len(world.nodes), world.term, [leader, *followers]
    clocks, reference = clocks_of(world, leader), leader.reference
    process = leader.process if leader.is_leader else replica.start_term(leader.process, clocks)
    inputs = [(node.process, node.reference, clocks_of(world, node)) for node in followers]
    stamp, excused_ms = replica.stamp_of(process, clocks.uptime_s), 0
    if not stamp[0]:
        term += 1
        responses = tuple(replica.follow(*each, node.log)[2] for each, node in zip(inputs, followers, strict=True))
        process, reference, _ = replica.lead(process, reference, clocks, leader.log, size, term, responses)
        stamp = replica.stamp_of(process, clocks.uptime_s)
        if not any(each.clock_ms for each in responses):
            excused_ms = sorted(map(_ahead_after_reboot_ms, present), reverse=True)[size // 2]
    now_ms = stamp[0]
    if (gained_ms := world.lost_ms - (world.true_ms - now_ms)) > excused_ms + TOLERANCE_MS:
        raise Violation("early", f"cluster time gained {gained_ms} ms")

    responses = tuple(replica.follow(*each, leader.log, stamp)[2] for each in inputs)
    process, reference, entry = replica.lead(process, reference, clocks, leader.log, size, 0, responses)
    progress = advance(world.shard, now_ms, entry, world.created_ms is None)
    log, calendar = progress.log, progress.calendar
    if entry:
        process, reference, _ = replica.lead(process, reference, clocks, log, size, 0, responses)
    # The cluster cannot know of a time that is later than any calendar that it has had.
    created_ms = world.created_ms or _known_date_ms(world.true_ms, now_ms, calendar)
    if progress.repeated:
        raise Violation("repeated", f"the occurrence {progress.repeated[0]} ran twice")
    if 2 * sum(not node.error_ms for node in present) > size:
        if progress.first_run_ms and progress.first_run_ms <= created_ms:
            raise Violation("never due", f"an occurrence from {created_ms - progress.first_run_ms} ms before the start")
        if has_waited:
            _check_dates(world.true_ms, now_ms + calendar.offset_ms, progress)
    points = back_up(world.points, world.true_ms, now_ms, stamp[1].downtime_ms, calendar)
    if world.points and points[0] != world.points[0] and points[0][0] > world.true_ms - KEEP_MS:
        raise Violation("pruned", f"the oldest point left is {world.true_ms - points[0][0]} ms old")

    results = [(process, reference), *(replica.follow(*each, log, stamp)[:2] for each in inputs)]
    nodes = [
        _observed(world, node, now_ms, is_leader=not n, process=it[0], reference=it[1], log=log, has_latest_log=True)
        for n, (node, it) in enumerate(zip(present, results, strict=True))
    ]
    nodes += [node._replace(has_latest_log=False) for node in absent]
    times = (world.true_ms, term, world.true_ms - now_ms)
    return World(tuple(nodes), world.has_time_service, *times, progress.shard, created_ms, points)


def _known_date_ms(true_ms: int, now_ms: int, calendar) -> int:
    dates_ms = [now_ms + offset_ms for _, offset_ms in ((0, 0), *calendar.steps)]
    return max((each for each in dates_ms if each <= true_ms), default=1)


def _ahead_after_reboot_ms(node: Node) -> int:
    return max(0, node.error_ms + node.hidden_ms) if node.seen is None or node.seen[0] != node.boot else 0


def _check_dates(true_ms: int, date_ms: int, progress) -> None:
    if abs(date_ms - true_ms) > 1000:
        raise Violation("wrong date", f"the calendar is {date_ms - true_ms} ms ahead")
    for runs, next_ms in zip(progress.shard.runs, progress.next_runs_ms, strict=True):
        expected_ms = true_ms - true_ms % INTERVAL_MS + INTERVAL_MS
        while expected_ms in runs:
            expected_ms += INTERVAL_MS
        if next_ms != expected_ms:
            raise Violation("wrong plan", f"the next run is {next_ms - expected_ms} ms late")
