"""Keeps the unique keys and dedup ids of different tasks apart. The cluster compares them across a whole queue."""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from urllib.parse import quote

from trimaran.client.base_client import BaseClient
from trimaran.client.errors import AccessDenied, NotFound
from trimaran.tasks.ownership import stored_task
from trimaran.tasks.status import PENDING, observe

KEY_BYTES_MAX = 200
DEDUP_ID_BYTES_MAX = 128
GROUP_BYTES_MAX = 128


def scoped(task: str, text: str, bytes_max: int) -> str:
    """Return a key or an id that no other task gets."""
    return shorten(f"{quote(task, safe='')}:{text}", bytes_max)


def shorten(text: str, bytes_max: int) -> str:
    """Return `text`, or its digest if it is too long."""
    encoded = text.encode()
    return text if len(encoded) <= bytes_max else sha256(encoded).hexdigest()


async def has_unscoped_job(client: BaseClient, queue: str, task: str, key: str) -> bool:
    """Whether a job of `task` is waiting or running under `key` itself, as one that was enqueued without `unique`."""
    if len(key.encode()) <= KEY_BYTES_MAX:
        with suppress(NotFound, AccessDenied):
            state = await observe(client, queue, key)
            return state.status in PENDING and await stored_task(client, state.queue, state.id) == task
    return False
