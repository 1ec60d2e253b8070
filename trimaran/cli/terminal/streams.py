"""Keeps a closed pipe or a full disk from stopping a command halfway: only its output is lost."""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from trimaran.cli.terminal.output import Exit, print_stderr

_STDOUT = 1
_failures: dict[int, OSError] = {}
"""The first error of each standard stream, by file descriptor."""


class _GuardedStream:
    """A stream whose write errors are recorded instead of raised."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._stream, name)
        if name in ("write", "writelines", "flush"):
            return partial(self._attempt, found)
        return _GuardedStream(found) if name == "buffer" else found

    def _attempt(self, method: Callable[..., object], *data: object) -> None:
        try:
            method(*data)
        except OSError as error:
            _failures.setdefault(self._stream.fileno(), error)


def run_guarded(command: Callable[[], int]) -> int:
    """Run a command, and return its exit code. Lost output is a failure, unless its reader has left, as `head` does."""
    sys.stdout, sys.stderr = (each and _GuardedStream(each) for each in (sys.stdout, sys.stderr))
    try:
        code = command()
        if not flush_output() and not isinstance(error := _failures[_STDOUT], BrokenPipeError):
            print_stderr(f"trimaran: the output cannot be written: {error.strerror}. Any changes were still made")
            return code or Exit.FAILED
        return code
    finally:
        for descriptor in _failures:  # or Python would fail to flush its buffer at exit, and change the exit code
            os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def flush_output() -> bool:
    """Flush standard output, and return whether everything so far was written."""
    sys.stdout.flush()
    return _STDOUT not in _failures


def has_reader() -> bool:
    """Whether further output can be written. A command that produces it in a loop stops otherwise."""
    if sys.platform != "linux":
        return flush_output()
    poll = select.poll()
    poll.register(_STDOUT, select.POLLERR)  # detects a closed pipe without a write
    return flush_output() and not poll.poll(0)
