"""Imports aiohttp early, in the situations in which importing it on first use would fail or cause a stall.

The client normally postpones that import, because it is slow and a blocking send does not need it.
"""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path

from trimaran.client.background import LOOP


def preload() -> None:
    """Import aiohttp and the modules built on it.

    Modules with an asyncio API call this at import, so that their first request does not stall the event loop.
    """
    from trimaran.client.transport import connections  # noqa: F401


def preload_if_present() -> None:
    """Like `preload`, but ignore missing modules: a deployment may have removed the running program's files."""
    with suppress(ImportError):
        preload()


def preload_if_only_root_can_import() -> None:
    """Call `preload` if the program runs as root, and Python or this package is in a folder closed to other users.

    Such a program may switch to an unprivileged user later, and could then import nothing.
    """
    if sys.platform != "win32" and os.geteuid() == 0:
        places = map(Path, (sys.base_prefix, sys.prefix, os.path.dirname(__file__)))
        with suppress(OSError):  # `stat` fails for a path inside a zip archive.
            if all(each.stat().st_mode & stat.S_IXOTH for place in places for each in (place, *place.parents)):
                return
        preload()


def _finish_imports() -> None:
    """Complete the import of aiohttp before a fork, if another thread may be in the middle of it.

    The child would inherit that import's lock without the thread that holds it, and would wait forever.
    """
    if LOOP.has_thread or "aiohttp" in sys.modules:
        preload_if_present()


if sys.platform != "win32":
    os.register_at_fork(before=_finish_imports)
