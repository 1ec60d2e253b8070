"""Keeps a retired replica that may have the last copy of acknowledged writes, in the node's folder `damaged/`.

A forced recovery of a data shard drops the other replicas. Each of them, even a learner, may have writes that the
survivor lacks. Nothing but an operator deletes such a replica.
"""

from pathlib import Path

from trimaran.cluster.raft.membership import Membership
from trimaran.cluster.replica.shards.layout import Layout
from trimaran.cluster.replica.shards.outdated_layout import is_own
from trimaran.storage.base.disk import DAMAGED_FOLDER, sync_directory
from trimaran.storage.base.paths import matching


def may_have_lost_writes(layout: Layout, replica: str, recorded: Membership | None, *, is_replaced: bool) -> bool:
    """Whether the layout lacks a majority of the voters that a retired replica has recorded.

    A move replaces one replica at a time. It leaves a majority, unless the replica has missed several moves, or was one
    of two. So a replica that is known to be replaced counts as remaining.
    """
    if recorded is None or replica not in recorded.members or not is_own(recorded, replica):
        return False
    dropped = recorded.voters.keys() - layout.shard_map.replicas.keys() - ({replica} if is_replaced else set())
    return 2 * len(dropped) >= len(recorded.voters)


def set_aside(directory: Path) -> Path:
    """Move the directory of a stopped replica into `damaged/`, and return its new path. Raises `OSError`."""
    folder = directory.parent / DAMAGED_FOLDER
    folder.mkdir(mode=0o700, exist_ok=True)
    moved = directory.rename(folder / directory.name)
    sync_directory(folder)
    sync_directory(directory.parent)
    return moved


def set_aside_directories(data: Path) -> list[Path]:
    """Return the directories of the replicas that a node has set aside. Raises `OSError`."""
    return matching(data / DAMAGED_FOLDER, "shard-*")
