"""Admission: decides by its hello whether a replica or a gateway is let in at a shard's port.

A replica is *blank* while it belongs to no cluster: it holds nothing and has promised nothing. A cluster lets a blank
one in if it expects it, under the name and at the address that the members know. A blank replica lets in those that it
is configured with, and others of their cluster, which may have come later. It takes the identity of the one that it
first follows or elects (`cluster.replica.identity`). All other replicas belong to one cluster for good, and are
strangers to every other, which tells them no more than that. A name that was removed is told so.

Only members are let in, as replicas and as gateways. There is one exception: a replica that knows no leader may have
been away while all others were replaced. So it also hears names that are new to it, if they know the cluster's
identity, which no stranger is told. One of them may be a later leader.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from trimaran.cluster.network.wire import VERSION, Hello
from trimaran.cluster.raft.membership import Membership
from trimaran.storage.levels import LEVEL_MAX, LEVEL_MIN


class Refusal(NamedTuple):
    """The reason why somebody is not let in. `removed`: its name was removed, and will never be a member again."""

    detail: str
    removed: bool = False


class LocalView(NamedTuple):
    """The knowledge by which a replica judges a hello.

    membership: in force. removed: names whose removal is committed. configured: the nodes in the configuration.
    is_led: it knows of a leader, so that its membership is that of the cluster, or will be in a moment.
    clusters: of those in the configuration that have said hello and are not blank.
    level: the level that it has applied. level_max: the highest that it supports.
    """

    node: str
    shard: int
    is_blank: bool
    membership: Membership
    removed: Collection[str]
    configured: Collection[str]
    has_leader: bool = False
    clusters: Collection[str] = ()
    level: int = LEVEL_MIN
    level_max: int = LEVEL_MAX


def refuse(hello: Hello, here: LocalView) -> Refusal | None:
    """Return why whoever says `hello` is not let in, or None."""
    if hello.version != VERSION:
        return Refusal(
            f"{here.node} and {hello.name} are of different releases (protocol {VERSION} and {hello.version}): stop "
            "all nodes, and start them with the same release"
        )
    if hello.level_max < here.level:
        return _too_old(hello.name, hello.level_max, here.level)
    if here.level_max < hello.level:
        return _too_old(here.node, here.level_max, hello.level)
    if hello.role not in ("replica", "gateway"):
        return Refusal(f"the role {hello.role!r} is unknown")
    if hello.shard != here.shard:
        return Refusal(f"this is shard {here.shard}, not {hello.shard}")
    if hello.role == "replica" and hello.name == here.node:
        return Refusal(f"{hello.name} is the name of this node itself")
    is_same = hello.cluster == here.membership.cluster
    if hello.name in here.removed and (is_same or hello.blank):
        return Refusal(
            f"{hello.name} was removed from this cluster, and its name is never used again: stop it; to bring its "
            "machine back, give it another name and an empty data directory, and add that",
            removed=True,
        )
    if hello.role == "replica":
        if hello.blank and not here.is_blank:
            return _refuse_blank(hello, here)
        if here.is_blank and not hello.blank and (hello.name in here.configured or hello.cluster in here.clusters):
            return None
    if not is_same:
        return _stranger(hello, here)
    if here.has_leader and hello.name not in here.membership.members:
        return Refusal(f"{hello.name} is not a member of this cluster")
    return None


def _too_old(name: str, level_max: int, level: int) -> Refusal:
    return Refusal(
        f"the cluster is at level {level}, and the release of {name} supports levels up to {level_max}: install the "
        f"release of the other nodes on {name}"
    )


def _refuse_blank(hello: Hello, here: LocalView) -> Refusal | None:
    """Refuse a blank replica that the members do not expect, or expect at another address."""
    expected = here.membership.members.get(hello.name)
    if expected is None:
        members = ", ".join(sorted(here.membership.members))
        return Refusal(
            f"{hello.name} is not a member of this cluster ({members}): add it with trimaran cluster add {hello.name} "
            f"{hello.address}"
        )
    if hello.address not in ("", expected):
        return Refusal(
            f"{hello.name} is expected at {expected}, but this one is empty and says it is at {hello.address}: if it "
            f"has moved, tell the cluster with trimaran cluster move {hello.name} {hello.address}"
        )
    return None


def _stranger(hello: Hello, here: LocalView) -> Refusal:
    if hello.role == "gateway":
        if here.is_blank:
            return Refusal(f"{here.node} is empty, and belongs to no cluster before it finds a leader")
        return Refusal(
            f"{hello.name} is empty and has found no leader yet, or belongs to another cluster than {here.node}"
        )
    if hello.name in here.removed:
        return Refusal(
            f"{hello.name} belongs to another cluster than {here.node}; if that is what was left behind when this one "
            "was recovered by force, it cannot come back: empty its data directory, give it another name, and add it"
        )
    if hello.blank and here.is_blank:
        return Refusal(
            f"{hello.name} and {here.node} are both new, but were started with different --peers: stop them, empty "
            "their data directories, and start them with the same"
        )
    return Refusal(
        f"{hello.name} and {here.node} belong to different clusters, so one of them has the data of an earlier life or "
        "of elsewhere: stop that one, and start it with its own data again, or with an empty data directory, which the "
        "others fill"
    )
