"""The latest temporary keys of the whole program, with which a new client works while there is no token.

They are only in memory. A forked process inherits them, and `multiprocessing` sends them through its pipe to a new one.
"""

from __future__ import annotations

from typing import TypeAlias

Key: TypeAlias = tuple[float, str, str, int]
"""The expiry by the machine's monotonic clock, the id, the secret and the lifetime in milliseconds."""
Keys: TypeAlias = dict[tuple[str, str], Key]
"""By the token's source and a node's URL, so that no key reaches another identity or cluster."""
ENTRIES_MAX = 256
_keys: Keys = {}


def all_keys() -> Keys:
    """Return a copy of the keys. Expired ones are included, because they show that their source has worked."""
    remember({})
    return _keys.copy()


def remember(keys: Keys) -> None:
    """Keep each key, unless the known one lasts longer. Any thread may call this."""
    from multiprocessing import current_process  # slow to import, and most programs have no temporary key

    # `multiprocessing` passes this dictionary to child processes, whatever the start method. It has no public name.
    inherited = getattr(current_process(), "_config", {})
    of_parent = inherited.get(__name__, _keys)
    inherited[__name__] = _keys
    for place, key in (keys if of_parent is _keys else of_parent | keys).items():
        _keys[place] = max(key, _keys.get(place, key))
    known = _keys.copy()
    for place in sorted(known, key=known.__getitem__)[:-ENTRIES_MAX]:
        _keys.pop(place, None)


def expire(key_id: str) -> None:
    """Stop offering a key that a node has refused."""
    _keys.update({place: (0.0, *key[1:]) for place, key in all_keys().items() if key[1] == key_id})
