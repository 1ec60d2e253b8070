"""One replica's real timekeeping code as pure functions, so that the search can cache their results.

A process is a pickled `Timekeeper`. Its engine with all parts, its store and its machine are all played by `HOST`.
"""

import pickle
from functools import lru_cache
from types import SimpleNamespace
from typing import NamedTuple

from tests.clocks.shard import Log
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.messages import AppendResponse
from trimaran.cluster.replica.timekeeping import Timekeeper

cached = lru_cache(maxsize=500_000)


class Clocks(NamedTuple):
    uptime_s: int
    wall_ms: int
    is_synchronized: bool


class Host:
    has_applied_own_term, applied_index = True, 0

    core = journal = leader_role = log = memberships = property(lambda self: self)

    def __reduce__(self):
        return "HOST"

    def load(self, process, reference, clocks, log, *, is_leader=False):
        self.reference, self.clocks, self.stored_log, self.is_leader, self.proposed = (
            reference,
            clocks,
            log,
            is_leader,
            None,
        )
        self.get = dict(log.records).get
        return process and pickle.loads(process)

    def uptime_s(self):
        return self.clocks.uptime_s

    def wall_ms(self):
        return self.clocks.wall_ms

    def is_synchronized(self):
        return self.clocks.is_synchronized

    def meta(self, name):
        return self.reference

    def set_meta(self, name, value):
        self.reference = value

    def clock_ms(self):
        return self.stored_log.last_ms

    def propose(self, entry):
        self.proposed = entry
        return 0


HOST = Host()


@cached
def start(reference: bytes | None, clocks: Clocks, boot: int) -> bytes:
    HOST.load(None, reference, clocks, Log())
    clock = ClusterClock(HOST.uptime_s, boot_id=f"boot {boot}", is_synchronized=HOST.is_synchronized)
    return pickle.dumps(Timekeeper("self", clock, HOST, HOST, HOST.wall_ms))


@cached
def start_term(process: bytes, clocks: Clocks) -> bytes:
    keeper = HOST.load(process, None, clocks, Log())
    keeper.start_term()
    return pickle.dumps(keeper)


@cached
def follow(process: bytes, reference: bytes | None, clocks: Clocks, log: Log, stamp: tuple = (0, None)):
    """Handle a leader's heartbeat, and poll. Return the process, its reference and its response."""
    keeper = HOST.load(process, reference, clocks, log)
    keeper.follow(*stamp)
    keeper.poll()
    clock_ms = keeper._clock.now_ms()
    times = {"clock_ms": clock_ms, "estimate_ms": 0 if clock_ms else keeper.estimate_ms()}
    times["epoch"] = None if stamp[0] else keeper._clock.epoch
    response = AppendResponse(0, True, 0, 0, 0, 0.0, clocks.wall_ms, True, True, **times)
    return pickle.dumps(keeper), HOST.reference, response


@cached
def stamp_of(process: bytes, uptime_s: int) -> tuple:
    clock = HOST.load(process, None, Clocks(uptime_s, 0, False), Log())._clock
    return clock.now_ms(), clock.epoch


@cached
def lead(process: bytes, reference: bytes | None, clocks: Clocks, log: Log, size: int, term: int, responses: tuple):
    """Handle the followers' responses, and poll. Return the process, its reference and the entry that it proposes."""
    keeper = HOST.load(process, reference, clocks, log, is_leader=True)
    voters = ("self", "first", "second")[:size]
    HOST.latest, HOST.current_term = SimpleNamespace(voters=voters), term
    connected = dict(zip(voters[1:], responses, strict=False))
    for name in connected or [None]:
        if name:
            keeper.on_response(name, connected[name])
        if not keeper._clock.is_known:
            keeper.resume(connected)
    keeper.poll()
    keeper.propose()
    # The next call brings new responses. Forgetting these lets the search recognize equal states.
    for name in voters:
        keeper.wall_clocks.forget(name)
    keeper._estimates = {}
    return pickle.dumps(keeper), HOST.reference, HOST.proposed
