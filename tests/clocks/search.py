"""The events, and the breadth-first search through all their sequences. Equal states are expanded once."""

import gc
from collections.abc import Container, Iterator
from contextlib import contextmanager
from itertools import combinations
from typing import NamedTuple
from unittest.mock import patch

from tests.clocks import replica, shard
from tests.clocks.shard import HOUR_MS, Log
from tests.clocks.world import Node, Violation, World, clocks_of, settle, step_down
from trimaran.cluster.raft import clock
from trimaran.cluster.replica import timekeeping

SIZES_MS = {"seconds": 5000, "hours": 10 * HOUR_MS, "a year": 365 * 24 * HOUR_MS}
ERRORS_MS = {"right": 0} | {
    f"{name} {direction}": sign * size_ms
    for name, size_ms in SIZES_MS.items()
    for direction, sign in (("behind", -1), ("ahead", 1))
}
MINUTES_MS, DAY_MS = 200_000, 26 * HOUR_MS


class Result(NamedTuple):
    transitions: int
    violations: dict[str, str]
    """A shortest sequence for each broken promise."""


def _stop(node: Node) -> Node:
    return node._replace(process=b"", is_leader=False, is_away=False)


def _switch_off(node: Node) -> Node:
    return _stop(node)._replace(booted_ms=None, boot=node.seen[0] + 1 if node.seen else 0)


def _start(world: World, node: Node) -> Node:
    node = node._replace(booted_ms=node.booted_ms or world.true_ms, is_away=False)
    return node._replace(process=node.process or replica.start(node.reference, clocks_of(world, node), node.boot))


def _wipe(node: Node) -> Node:
    return Node(log=Log(), has_latest_log=False, error_ms=node.error_ms, booted_ms=node.booted_ms)


def _describe(node: Node) -> str:
    role = "leading" if node.is_leader else "away" if node.is_away else "following" if node.process else "down"
    error = next(name for name, each in ERRORS_MS.items() if each == node.error_ms)
    return f"({role}, {error}{'' if node.has_latest_log else ', old log'})"


def events(world: World, only: Container[str] | None) -> Iterator[tuple[str, tuple[int, ...], World, int]]:
    """Yield each event's name, its nodes, the world right after it, and the time that then passes."""
    nodes = world.nodes
    everyone = tuple(range(len(nodes)))

    def event(name, group, change, passed_ms=0):
        if only and name not in only:
            return
        changed = tuple(change(node) if n in group else node for n, node in enumerate(nodes))
        if passed_ms or changed != nodes:
            yield name, group, World(changed, *world[1:]), passed_ms

    yield from event("minutes pass", (), None, MINUTES_MS)
    yield from event("a day passes", (), None, DAY_MS)
    yield from event("off for a day", everyone, _switch_off, DAY_MS)
    for group in dict.fromkeys([everyone, *((nodes.index(node),) for node in nodes)]):
        for name in ERRORS_MS:
            yield from event(f"clock {name}", group, lambda node, name=name: node._replace(error_ms=ERRORS_MS[name]))
        yield from event("stop", group, _stop)
        yield from event("off", group, _switch_off)
        if group != everyone:
            yield from event("disconnect", group, lambda node: node._replace(is_away=bool(node.process)))
            if all(node.has_latest_log for n, node in enumerate(nodes) if n not in group):
                yield from event("wipe", group, _wipe)
    absent = [n for n, node in enumerate(nodes) if node.is_away or not node.process]
    for count in range(len(absent)):
        for group in combinations(absent, count + 1):
            yield from event("start", group, lambda node: _start(world, node))
    if len(nodes) > 1:
        yield from event("election", everyone, lambda node: step_down(world, node))
    elif nodes[0].is_leader and (not only or "new schedules" in only):
        # The rules for schedules see only the calendar, and not the number of nodes.
        yield "new schedules", (), world._replace(created_ms=None), 0


def outcomes(world: World, passed_ms: int) -> list[World]:
    if not passed_ms:
        return list(settle(world))
    for part_ms in filter(None, (MINUTES_MS, passed_ms - MINUTES_MS)):
        (world,) = settle(world._replace(true_ms=world.true_ms + part_ms), has_waited=True)
    return [world]


def founded(size: int, has_time_service: bool) -> World:
    world = World((), has_time_service)
    return next(settle(world._replace(nodes=(_start(world, Node()),) * size)))


class _Silent:
    def warning(self, *arguments, **fields):
        pass


@contextmanager
def _prepared() -> Iterator[None]:
    """Turn off slewing, which has its own tests and would make all states differ. Leave no cached result behind."""
    gc.disable()
    try:
        with patch.object(clock, "SLEW", 0), patch.object(timekeeping, "_log", _Silent()):
            yield
    finally:
        for each in (*vars(replica).values(), *vars(shard).values()):
            getattr(each, "cache_clear", lambda: None)()
        gc.enable()


def search(size: int, depth: int, *, has_time_service=False, only=None, on_step=lambda *_: None) -> Result:
    """Try every sequence of `depth` events. `only` limits some steps, by their index, to the named events."""
    violations: dict[str, str] = {}
    transitions, seen = 0, set()
    with _prepared():
        frontier = [(founded(size, has_time_service), ())]
        for step in range(depth):
            frontier, expanding = [], frontier
            for world, path in expanding:
                for name, group, changed, passed_ms in events(world, only and only.get(step)):
                    transitions += 1
                    longer = (*path, (name, group, world))
                    try:
                        results = outcomes(changed, passed_ms)
                    except Violation as error:
                        promise, details = error.args
                        violations.setdefault(promise, f"{_show(longer)}: {details}")
                        continue
                    for each in results if step + 1 < depth else ():
                        if (key := (*sorted(each.nodes, key=hash), *each[1:])) not in seen:
                            seen.add(key)
                            frontier.append((each, longer))
            on_step(step + 1, Result(transitions, violations))
    return Result(transitions, violations)


def _show(path: tuple) -> str:
    return "; ".join(" ".join([name, *(_describe(world.nodes[n]) for n in group)]) for name, group, world in path)
