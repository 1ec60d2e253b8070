"""A cache of the latest temporary keys that any client in this program has obtained.

A client that cannot get a key of its own, for example because its token source is down, borrows one from here.

The keys are never written to disk. A forked child inherits them, and `multiprocessing` sends them to a spawned child
through a pipe.
"""

from __future__ import annotations

from typing import TypeAlias

Key: TypeAlias = tuple[float, str, str, int]
"""A temporary key: its expiry by the machine's monotonic clock, its id, its secret, and its lifetime in milliseconds.

The expiry comes first, so `max` picks the key that is valid for longest.
"""
Keys: TypeAlias = dict[tuple[str, str], Key]
"""Temporary keys by `TemporaryKey._sharing_id` and node URL.

A client thus never borrows a key that was issued for another identity, or by another cluster.
"""
ENTRIES_MAX = 256
_keys: Keys = {}


def all_keys() -> Keys:
    """Return a copy of the cache.

    Expired keys are included. They show that the token once worked, so that a failure now is probably temporary.
    """
    remember({})  # This adds any keys that were inherited from a parent process.
    return _keys.copy()


def remember(keys: Keys) -> None:
    """Add keys to the cache. A cached key that expires later is not replaced. Any thread may call this."""
    from multiprocessing import current_process  # slow to import, and most programs have no temporary key

    # `multiprocessing` copies the private dictionary `_config` to each child process, whatever the start method. Take
    # the parent's keys from it, and put this process's cache there for its own children.
    inherited = getattr(current_process(), "_config", {})
    of_parent = inherited.get(__name__, _keys)
    inherited[__name__] = _keys
    for place, key in (keys if of_parent is _keys else of_parent | keys).items():
        _keys[place] = max(key, _keys.get(place, key))
    known = _keys.copy()
    for place in sorted(known, key=known.__getitem__)[:-ENTRIES_MAX]:
        _keys.pop(place, None)


def expire(key_id: str) -> None:
    """Mark a key that a node has refused as expired, so that no other client borrows it."""
    _keys.update({place: (0.0, *key[1:]) for place, key in all_keys().items() if key[1] == key_id})
