"""Choose a small set of scripts that takes every branch which the candidates take."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.golden import logs, symbols
from tests.golden.logs import Script

SCRIPT_ENTRIES_MAX = 1500
SCRIPT_BYTES_MAX = 3_000_000
STORAGE = str(Path(symbols.machine.__file__).parent)


def features(script: Script) -> set[Any]:
    """The jumps from line to line in the storage package during a replay, and all that `logs.reached` finds."""
    found: set[Any] = set()

    def enter(frame, _event, _argument):
        file, last = frame.f_code.co_filename, -frame.f_code.co_firstlineno
        if not file.startswith(STORAGE) or "database" in file:
            return None

        def line(frame, event, _argument):
            nonlocal last
            now = frame.f_lineno if event == "line" else 0
            found.add((file, last, now))
            last = now
            return line

        return line

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        return logs.reached(script) | found
    finally:
        sys.settrace(before)


def choose(candidates: Iterable[Script], entries_max: int) -> list[Script]:
    """Cover all features greedily, then cover them again with other scripts until there are `entries_max` entries."""
    left = [
        (script, features(script))
        for script in candidates
        if len(script.payloads) <= SCRIPT_ENTRIES_MAX and sum(map(len, script.payloads)) <= SCRIPT_BYTES_MAX
    ]
    chosen: list[Script] = []
    while left and (not chosen or sum(len(script.payloads) for script in chosen) < entries_max):
        missing = set().union(*(found for _, found in left))
        while missing:
            best = max(range(len(left)), key=lambda at: len(left[at][1] & missing) / (50 + len(left[at][0].payloads)))
            script, found = left.pop(best)
            chosen.append(script)
            missing -= found
    return chosen
