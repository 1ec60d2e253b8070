"""Measures the cost of code independently of machine load."""

import gc
import sys
from collections.abc import Callable


def calls(work: Callable[[], object]) -> int:
    """Return the number of function calls and returns. Loops inside C code are not counted."""
    count = 0

    def counted(*_: object) -> None:
        nonlocal count
        count += 1

    _profile(work, counted)
    return count


def python_calls(work: Callable[[], object]) -> list[str]:
    """Return the name of the function in each call of Python code."""
    names: list[str] = []
    _profile(work, lambda frame, event, _: event == "call" and names.append(frame.f_code.co_name))
    return names


def _profile(work: Callable[[], object], observer: Callable[..., object]) -> None:
    was_collecting = gc.isenabled()
    gc.disable()  # a collection would add the calls of its callbacks, and of other tests' finalizers
    sys.setprofile(observer)
    try:
        work()
    finally:
        sys.setprofile(None)
        if was_collecting:
            gc.enable()
