"""Scripted collaborators, for testing one part of a replica without the safeguards of the others."""

from inspect import isfunction
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.membership import Membership, configured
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


def follower(*known: Membership, **changes: object) -> Fake:
    """Return the engine of a, a healthy follower of b. `known` has its applied membership, and then pending ones."""
    known = known or (ABC,)
    memberships = SimpleNamespace(known=list(known), applied=known[0], latest=known[-1], version=4, is_changed=True)
    values = {"name": "a", "leader": "b", "membership": known[-1], "memberships": memberships, "data_id": "data-a"}
    values |= {
        "current_term": 3,
        "first_index": 5,
        "snapshot_error": None,
        "snapshot_cause": "",
        "initialized_peers": [],
    }
    values |= dict.fromkeys(("last_index", "durable_index", "commit_index", "applied_index"), 9)
    values |= dict.fromkeys(("is_trusted", "initialized", "has_applied_own_term", "has_quorum"), True)
    values |= dict.fromkeys(("is_leader", "is_lost", "is_removed", "is_blank", "is_fenced"), False)
    values |= dict.fromkeys(("needs_snapshot", "needs_old_space", "is_low_on_space"), False)
    values |= dict.fromkeys(("is_indexing", "has_backlog"), False)
    return Fake(Engine, **values | changes)


def open_state(records: dict[bytes, object]) -> MemoryStore:
    """Return a store with these records, in a transaction."""
    store = MemoryStore()
    store.begin()
    for key, record in records.items():
        store.put(key, msgspec.msgpack.encode(record))
    return store
