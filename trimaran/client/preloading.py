"""aiohttp is slow to import, and a blocking send does not need it. These are the cases that import it early."""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path

from trimaran.client.background import LOOP


def preload() -> None:
    """Import aiohttp and the modules built on it.

    Interfaces for asyncio call this when they are imported, so that their first request does not stall an event loop.
    """
    from trimaran.client.transport import connections  # noqa: F401


def preload_if_present() -> None:
    """Preload, unless a deployment has removed the files. Blocking sends keep working without them."""
    with suppress(ImportError):
        preload()


def preload_if_private() -> None:
    """Preload if this program runs as root, and could no longer read its libraries after dropping its privileges."""
    if sys.platform != "win32" and os.geteuid() == 0:
        places = map(Path, (sys.base_prefix, sys.prefix, os.path.dirname(__file__)))
        with suppress(OSError):  # such as a path inside a zip archive
            if all(each.stat().st_mode & stat.S_IXOTH for place in places for each in (place, *place.parents)):
                return
        preload()


def _finish_imports() -> None:
    """A forked child would wait forever for an import that another thread of its parent had begun."""
    if LOOP.has_thread or "aiohttp" in sys.modules:
        preload_if_present()


if sys.platform != "win32":
    os.register_at_fork(before=_finish_imports)
