"""Noting what is asked to be changed, whichever API it comes by, for the audit log (`cluster.audit`)."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from typing import NamedTuple, get_args

import msgspec
from aiohttp import web

from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.entry import Management, Operation

FLUSH_INTERVAL_S = 0.5
"""Time for which records are gathered. Equal ones become one, so that repeated requests cannot fill the log."""
REFUSED_MAX = 20
"""Different refusals of one access key within so long; of others it is told how many there were, and not on what: names
can be made up, and the log has room for some 100,000 records."""
NAME_CHARACTERS_MAX = 256
"""Characters of a name: nothing that there is has a longer one."""
TIMEOUT_MS = 2000
_CHANGES = frozenset(get_args(Management))


class Change(NamedTuple):
    """The change that a request asks for, and its access key."""

    key: str
    what: str
    on: str
    part: str = ""
    """The part that is changed, such as a message's id. Of many like changes only the number is kept."""


CHANGE = web.RequestKey("change", Change)


def changed_by(operation: Operation) -> str | None:
    """The name of what an operation changes; None if it changes nothing but messages that flow."""
    if type(operation) not in _CHANGES:
        return None
    names = (getattr(operation, name, "") for name in ("queue", "topic", "schedule", "id"))
    return next((name for name in names if name), "")


class Audit:
    """Gathers what this gateway was asked to change, and hands it in to the node's replica."""

    def __init__(self, client: ClusterClient) -> None:
        self._client = client
        self._pending: Counter[ChangeRecord] = Counter()
        self._parts: dict[ChangeRecord, str] = {}
        self._refused: Counter[str] = Counter()
        """Number of different refusals, by access key."""
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def record(self, request: web.BaseRequest, status: int, refusal: str = "") -> None:
        """Note what became of a request, if it was to change something."""
        change = request.get(CHANGE)
        if change is None:
            return
        second_ms = int(time.time()) * 1000  # alike within a second are one
        on, part, address = change.on[:NAME_CHARACTERS_MAX], change.part[:NAME_CHARACTERS_MAX], request.remote or ""
        record = ChangeRecord(second_ms, "", change.key, address, change.what, on, status, refusal)
        if refusal and record not in self._pending:
            if self._refused[change.key] >= REFUSED_MAX:
                record, part = msgspec.structs.replace(record, on="…"), ""
            else:
                self._refused[change.key] += 1
        self._pending[record] += 1
        self._parts[record] = part
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(FLUSH_INTERVAL_S, self._start_flush)

    def _start_flush(self) -> None:
        task = asyncio.ensure_future(self.flush())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def flush(self) -> None:
        """Hand in what there is now."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        pending, parts, self._pending, self._parts = self._pending, self._parts, Counter(), {}
        self._refused.clear()
        if pending:
            records = [
                msgspec.structs.replace(record, times=count)
                if count > 1 or not parts[record]
                else msgspec.structs.replace(record, on=f"{record.on}/{parts[record]}")
                for record, count in pending.items()
            ]
            with suppress(ClusterError):  # without its replica the node ends soon
                await self._client.append_audit_records(records, timeout_ms=TIMEOUT_MS)


AUDIT = web.AppKey("audit", Audit)
