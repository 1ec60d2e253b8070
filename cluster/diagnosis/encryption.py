"""Judges the nodes' storage keys: the progress of an adoption or a rotation, and each node's next step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

from trimaran.cluster.diagnosis.problems import Finding
from trimaran.cluster.diagnosis.status import Status
from trimaran.cluster.network.wire import NodeKeys, SelfChecks
from trimaran.storage.levels import ENCRYPTION_LEVEL

ClusterState = Literal["off", "incomplete", "complete"]
NodeState = Literal["off", "current", "behind", "key-missing", "unknown"]

_RESTART = "Restart the node when trimaran cluster may-stop allows it."
_COPY = "Give it the same key file as the other nodes, as its storage_key, and keep the key that it uses in that file."
_KEEP_RUNNING = "Stop no node until the key is back in its file. If no copy of it exists, take a backup now."


class Verdict(NamedTuple):
    """A node's state. `cause` continues a sentence that begins with the node's name."""

    state: NodeState
    cause: str = ""
    remedy: str = ""


class Encryption:
    """The storage keys of all nodes, as one gateway sees them."""

    def __init__(self, status: Status, checks: Mapping[str, SelfChecks | None]) -> None:
        self._level = status.level
        self.nodes: dict[str, NodeKeys | None] = {
            node.name: found.storage_keys if node.reachable and (found := checks.get(node.name)) else None
            for node in status.nodes
        }
        known = [keys for keys in self.nodes.values() if keys is not None]
        replaced = {key for keys in known for key in keys.configured[1:]}
        current = Counter(key for keys in known for key in keys.configured[:1])
        current = current or Counter(key for keys in known for key in keys.stores.values() if key)
        self.key_id = max(current, key=lambda key: (key not in replaced, current[key], key), default="")
        """The key that all stores should have: one that no file has replaced, and then the most common."""
        self.verdicts = {name: self._judge(keys) for name, keys in self.nodes.items()}

    @property
    def state(self) -> ClusterState:
        """It is complete only if every node is known to use the current key, and no other."""
        if not self.key_id:
            return "off"
        return "complete" if all(each.state == "current" for each in self.verdicts.values()) else "incomplete"

    def _judge(self, keys: NodeKeys | None) -> Verdict:
        if keys is None:
            return Verdict("unknown", "is stopped, is converting its data, or runs an older release")
        if keys.file_error:
            return Verdict("key-missing", f"would not start again: {keys.file_error}", _KEEP_RUNNING)
        if missing := sorted(set(keys.stores.values()) - {"", *keys.configured}):
            return Verdict("key-missing", f"would not start again: its key file lacks {missing[0]}", _KEEP_RUNNING)
        if not self.key_id:
            return Verdict("off")
        if keys.configured[:1] != [self.key_id]:
            has = f"has the storage key {keys.configured[0]}" if keys.configured else "has no storage key"
            return Verdict("behind", f"{has}, but the current one is {self.key_id}", f"{_COPY} {_RESTART}")
        if outdated := set(keys.stores.values()) - {self.key_id}:
            cause = f"stores messages {_protection(outdated)}"
            if "" in outdated and self._level < ENCRYPTION_LEVEL:
                return Verdict("behind", cause, f"Run trimaran cluster upgrade finish. {_RESTART}")
            attempt = f"At its last start, {keys.conversion_error}. " if keys.conversion_error else ""
            return Verdict("behind", cause, attempt + _RESTART)
        if damaged := {path: key for path, key in keys.damaged.items() if key != self.key_id}:
            remedy = f"When all nodes are ready, delete {', '.join(damaged)} in its data directory."
            return Verdict("behind", f"keeps a damaged store {_protection(set(damaged.values()))}", remedy)
        return Verdict("current")

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each node that lags behind, or that lacks a key which it needs."""
        for name, (state, cause, remedy) in self.verdicts.items():
            if state in ("behind", "key-missing"):
                code = "encryption-behind" if state == "behind" else "storage-key-missing"
                yield Finding(code, "warning", f"{name} {cause}", remedy, "trimaran encryption status", node=name)


def _protection(key_ids: set[str]) -> str:
    return "without encryption" if "" in key_ids else f"under the old key {min(key_ids)}"
