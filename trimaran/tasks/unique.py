"""Keeps the unique keys and dedup ids of different tasks apart. The cluster compares them across a whole queue."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from urllib.parse import quote

from trimaran.client.base_client import BaseClient
from trimaran.client.completions import has_ended, read_completions
from trimaran.client.errors import AccessDenied, NotFound
from trimaran.tasks.ownership import stored_task
from trimaran.tasks.signature import CallBody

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


async def find_unscoped_jobs(client: BaseClient, queue: str, calls: Sequence[CallBody]) -> list[bool]:
    """Whether a job of each call's task is waiting or running under the key itself, as one without `unique` is."""
    tasks = await _pending_tasks(client, queue, (call.key for call in calls if len(call.key.encode()) <= KEY_BYTES_MAX))
    return [tasks.get(call.key) == call.task for call in calls]


async def check_keys_are_free(client: BaseClient, queue: str, calls: Sequence[CallBody]) -> None:
    """Raise `ValueError` if a job of another task has a plain key that equals a call's key in its stored form."""
    by_key = {scoped(call.task, call.key, KEY_BYTES_MAX): call for call in calls}
    for stored, other in (await _pending_tasks(client, queue, by_key)).items():
        if other not in ("", (call := by_key[stored]).task):
            raise ValueError(
                f"task {call.task} cannot be enqueued with the unique key {call.key!r}, because a job of task {other} "
                f"has the key {stored!r}. Give the jobs of {other} keys that do not begin with the name of another task"
            )


async def _pending_tasks(client: BaseClient, queue: str, keys: Iterable[str]) -> dict[str, str]:
    """Return the tasks of the jobs that are waiting or running under these message keys, by key."""
    tasks = {}
    left = list(dict.fromkeys(keys))
    with suppress(NotFound, AccessDenied):
        while left:
            states = await read_completions(client.nodes, queue, left, with_tasks=True)
            for key, found in zip(left, states, strict=False):
                if found is not None and not has_ended(found):
                    tasks[key] = (
                        found["task"] if "task" in found else await stored_task(client, queue, found["message_id"])
                    )
            del left[: len(states)]
    return tasks
