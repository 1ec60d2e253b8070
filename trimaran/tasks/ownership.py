"""Finds the task to which a job belongs.

While the cluster stores a job's message, the message's history names the task. After the ack, only the result is left,
so the result ends with a *mark*: the checksum of the task's name, written as spaces and tabs. JSON allows trailing
whitespace, so a program that knows nothing of marks reads the result unchanged.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from urllib.parse import quote
from zlib import crc32

from trimaran.client.base_client import BaseClient
from trimaran.client.errors import NotFound
from trimaran.client.messages import NOTE_BYTES_MAX

MARK_BYTES = 32
RESULT_BYTES_MAX = NOTE_BYTES_MAX - MARK_BYTES
_DIGITS = " \t"


@cache
def mark_of(task: str) -> str:
    """Return the mark that ends the results of a task."""
    return f"{crc32(task.encode()):0{MARK_BYTES}b}".translate(str.maketrans("01", _DIGITS))


def marked(note: str, task: str) -> str:
    """Return a note with the mark of its task. A note of more than `RESULT_BYTES_MAX` has no room for one."""
    return note + mark_of(task) if len(note.encode()) <= RESULT_BYTES_MAX else note


def split_mark(note: str) -> tuple[str, str]:
    """Return a note's text and its mark, which is empty if the note has none."""
    mark = note[-MARK_BYTES:]
    return (note[:-MARK_BYTES], mark) if len(mark) == MARK_BYTES and not mark.strip(_DIGITS) else (note, "")


async def stored_task(client: BaseClient, queue: str, job_id: int) -> str:
    """Return the task of a job that is in its queue or in a dead-letter queue, and otherwise ""."""
    with suppress(NotFound):
        response = await client.nodes.request("GET", f"/v1/queues/{quote(queue, safe='')}/messages/{job_id}/history")
        return str(response.document.get("task", ""))
    return ""
