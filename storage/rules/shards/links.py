"""Links: the pairs of names that an operation has used together. A split never separates them.

A stored link lasts until one of its names is deleted, so it outlives the setting that caused it. That keeps dead
letters in the shard of their source queue, for example. Settings that name a missing resource store no link:
`storage.queries.shards` reads them from the settings themselves.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.placement import find_ownership
from trimaran.storage.roles import matcher
from trimaran.storage.work.unit_of_work import UnitOfWork


def link(work: UnitOfWork, names: Sequence[str]) -> None:
    """Record that an operation on `names` has succeeded."""
    if len(names) < 2 or work.level < 8:
        return
    first, state = names[0], work.state
    for other in names[1:]:
        if state.get(keys.link_key(first, other)) is None and _exists(work, other) and _exists(work, first):
            state.put(keys.link_key(first, other), keys.PRESENT)
            state.put(keys.link_key(other, first), keys.PRESENT)
    if work.ownership is not None:
        _record_conflict(work, names)


def unlink(work: UnitOfWork, name: str) -> None:
    """Delete the links of a deleted resource, unless a resource of another kind has the same name."""
    if work.level < 8 or _exists(work, name):
        return
    for key in [key for key, _ in work.state.scan(keys.link_key(name, ""))]:
        work.state.delete(key)
        work.state.delete(keys.link_key(keys.read_link(key)[1], name))


def _exists(work: UnitOfWork, name: str) -> bool:
    return any(work.state.get(key(name)) is not None for key in (keys.name_key, keys.topic_key, keys.schedule_key))


def _record_conflict(work: UnitOfWork, names: Sequence[str]) -> None:
    """Prevent the fence of a split that would separate `names`. Clients take precedence over the split."""
    assert work.ownership is not None
    placement = work.ownership.placement
    split = placement.split
    if split is None or split.conflict or split.fence_index:
        return
    leaves = matcher(split.patterns)
    by_side = {bool(leaves(name)): name for name in names}
    if len(by_side) == 2:
        split = msgspec.structs.replace(split, conflict=(by_side[True], by_side[False]))
        work.state.put(keys.PLACEMENT_KEY, records.encode(msgspec.structs.replace(placement, split=split)))
        work.ownership = find_ownership(work.state)
