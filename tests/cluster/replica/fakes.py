"""Scripted collaborators, for testing one part of a replica without the safeguards of the others."""

from functools import partial
from inspect import isfunction
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.enrollment import Enrollment
from trimaran.cluster.raft.follower import FollowerRole
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.leader import LeaderRole
from trimaran.cluster.raft.log import Log
from trimaran.cluster.raft.membership import Membership, configured
from trimaran.cluster.raft.pysyncobj_adapter import RaftCore
from trimaran.cluster.raft.snapshot_receiver import SnapshotReceiver
from trimaran.cluster.raft.voting_eligibility import VotingEligibility
from trimaran.storage.database.memory_store import MemoryStore

ABC = configured("abc", "id")
ALONE = configured("a", "id")


def table(names: str, /, **rows: object) -> pytest.MarkDecorator:
    """Parametrize a test, with each row's keyword as its id."""
    return pytest.mark.parametrize(names, list(rows.values()), ids=list(rows))


class Fake:
    """Stands in for an instance of `kind`, at a fraction of a mock's cost, and records calls as (method, *arguments).

    The value that is assigned to a method is its result. An exception is raised, and a function is called.
    """

    def __init__(self, kind: type, /, **values: object) -> None:
        vars(self).update({"__class__": kind, "calls": []} | values)

    def __getattribute__(self, name: str) -> Any:
        values = object.__getattribute__(self, "__dict__")
        if not isfunction(getattr(values.get("__class__"), name, None)):
            return values[name] if name in values else object.__getattribute__(self, name)

        def method(*arguments: object, **keywords: object) -> object:
            values["calls"].append((name, *arguments, *keywords.values()))
            if isinstance(result := values.get(name), Exception):
                raise result
            return result(*arguments, **keywords) if isfunction(result) else result

        return method


def calls(fake: Fake, method: str) -> list[tuple]:
    """Return the arguments of each call of a method."""
    return [call[1:] for call in fake.calls if call[0] == method]


class Mail(list):
    """A `post` function that keeps (node, message) pairs."""

    def __call__(self, node: str, message: object) -> None:
        self.append((node, message))

    def take(self) -> list:
        taken, self[:] = self[:], []
        return taken


def follower(*known: Membership, name: str = "a", **changes: object) -> Fake:
    """Return the engine of a, a healthy follower of b. `known` has its applied membership, and then pending ones.

    Each of `changes` replaces the value of that name, in the engine or in the part that has it. The parts record their
    calls in the engine's list.
    """
    known = known or (ABC,)
    engine = Fake(Engine, name=name, has_applied_own_term=True, has_quorum=True)
    part = partial(Fake, calls=engine.calls)
    engine.memberships = SimpleNamespace(
        known=list(known), applied=known[0], latest=known[-1], version=4, is_changed=True
    )
    engine.core = part(RaftCore, is_leader=False, leader="b", current_term=3)
    engine.journal = part(Journal, first_index=5, last_index=9, durable_index=9, appended_bytes=0)
    engine.log = part(Log, commit_index=9, applied_index=9, is_indexing=False, has_applied_fence=False)
    engine.voting = part(VotingEligibility, is_eligible=True, initialized=True, is_lost=False, initialized_peers=set())
    engine.enrollment = part(Enrollment, data_id="data-a", is_removed=False, is_blank=False)
    engine.snapshot_receiver = part(SnapshotReceiver, is_active=False, needs_old_space=False, error=None)
    engine.leader_role = part(LeaderRole)
    engine.follower_role = part(FollowerRole, snapshot_cause="")
    holders = [engine, *(each for each in vars(engine).values() if type(each) in (Fake, SimpleNamespace))]
    for key, value in changes.items():
        holder = next(each for each in holders if key in vars(each) or hasattr(each.__class__, key))
        setattr(holder, key, value)
    return engine


def open_state(records: dict[bytes, object]) -> MemoryStore:
    """Return a store with these records, in a transaction."""
    store = MemoryStore()
    store.begin()
    for key, record in records.items():
        store.put(key, msgspec.msgpack.encode(record))
    return store
