"""Sends the rows of one destination, in order, one batch at a time.

- A row is deleted only after the cluster has confirmed it.
- A batch is committed before its first request, and is replaced only after a confirmation or a definite rejection. So
  any relay repeats an interrupted request exactly, and the idempotency key absorbs the repetition.
- There is no cursor, because ids are allocated before the commit, and a lower one can appear later. Each turn lists the
  oldest rows in one snapshot. A row that this misses had not committed when the listed ones were inserted.
- A workflow that one of its queues refuses is held for the rest of the turn, with all that have the same queues. The
  others pass it. Its batch may be replaced, because repeating an upload has no effect even without the key.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import islice
from typing import NamedTuple
from urllib.parse import quote

import msgspec

from trimaran.client.declarations import declare_queue
from trimaran.client.errors import APIError, Conflict, NotFound, Unavailable
from trimaran.client.nodes import Nodes
from trimaran.outbox.database import DatabaseError
from trimaran.outbox.rows import DESTINATION, WORKFLOWS, InvalidRow, readable, to_message
from trimaran.outbox.store import CLAIM_S, Batch, ClaimLost, RelayClaim, Store

BATCH_ROWS_MAX = 1000
BATCH_BYTES_MAX = 512 * 1024
"""With the rows' ids and groups, a request stays below the 1 MiB that proxies commonly allow."""
TURN_BATCHES = 20
"""Batches for each listing. A listing has to skip all deleted rows that the database has not vacuumed yet."""
RENEW_S = CLAIM_S / 4
INVALID = frozenset({"invalid-request", "malformed", "group-required", "dedup-id-required", "priority-not-allowed"})
"""With status 413, the errors that a message causes. Any other 400 may come from a proxy, and must not park rows."""
INVALID_WORKFLOW = frozenset(
    {"workflow-invalid", "workflow-exists", "workflow-not-found", "different-shards", "upgrade-not-finished"}
)
NO_CAPACITY = frozenset({"queue-full", "quota-exceeded"})
"""A smaller batch may still fit. Unlike 403 or a full store, these also prove that no earlier attempt has succeeded."""
ONE_QUEUE = NO_CAPACITY | {"queue-not-found"}
"""With status 403, the errors that may concern only one queue of a workflow."""
log = logging.getLogger("trimaran")


class _Content(NamedTuple):
    """The rows of a batch, encoded as the body of a request. `digest` covers their UUIDs."""

    ids: list[int]
    digest: str
    body: msgspec.Raw | InvalidRow
    workflow_id: str = ""


class Sender:
    """Sends the rows of one destination."""

    def __init__(self, store: Store, nodes: Nodes, destination: str, stopping: asyncio.Event) -> None:
        self._store = store
        self._nodes = nodes
        self.destination = destination
        self._stopping = stopping
        self._has_workflows = destination.startswith(WORKFLOWS)
        self._name = destination.partition("/")[2]
        self._rows_limit = 1 if self._has_workflows else BATCH_ROWS_MAX
        self._rows_max = self._rows_limit
        """The maximum number of rows in the next batch. It never exceeds `_rows_limit`.

        The number is halved when the cluster rejects a batch, and doubled when the cluster accepts a batch. Repeated
        halving ends with an invalid row alone in its batch, which identifies that row.
        """
        self._confirmed_key = ""
        """The key of the last confirmed batch. A lock can keep its rows for longer than the cluster keeps a key."""
        self._held: dict[int, APIError] = {}
        """The rows of the workflows that were held in this turn, with their errors."""
        self.sent = 0

    async def take_turn(self) -> bool:
        """Claim the destination and send some batches. Returns whether more rows are known to wait.

        Raises:
            APIError, Unavailable: The destination accepts nothing more at the moment.
            ClaimLost: Another relay has taken over.
            DatabaseError: The database failed, or another transaction has locked a row.
        """
        # Look for a sendable row before claiming. A claim writes to the database, and rows that wait behind a parked
        # row would cause that write at every poll.
        if not await self._store.sendable(self.destination, 1):
            return False
        if (claimed := await self._store.claim(self.destination)) is None:
            return False
        claim, left_open = claimed
        self._held.clear()
        try:
            if left_open is not None:
                await self._settle(claim, left_open, await self._read(left_open.ids))
            while True:
                held_count = len(self._held)
                has_more = await self._send_oldest(claim)
                if len(self._held) == held_count:
                    break
            if self._held and not has_more:
                raise next(iter(self._held.values()))
        except (APIError, Unavailable) as error:
            await self._store.suspend(claim, str(error))
            raise
        except DatabaseError as error:
            with suppress(DatabaseError, ClaimLost):
                await self._store.suspend(claim, str(error))
            raise
        await self._store.release(claim)
        return has_more

    async def _send_oldest(self, claim: RelayClaim) -> bool:
        limit = TURN_BATCHES * self._rows_max
        count = 0
        listed = await self._store.sendable(self.destination, limit, list(self._held))
        batches = islice(self._batches(listed), TURN_BATCHES)
        rows = await self._read(ids := next(batches, []))
        while ids and not self._stopping.is_set():
            batch = await self._store.open_batch(claim, ids)
            ids = next(batches, [])
            # The next rows are read and encoded while the cluster stores these.
            is_sent, read = await asyncio.gather(
                self._settle(claim, batch, rows), self._read(ids), return_exceptions=True
            )
            if isinstance(is_sent, BaseException):
                raise is_sent
            if isinstance(read, BaseException):
                raise read
            if not is_sent:
                return True
            rows = read
            count = count + len(batch.ids)
        return count < len(listed) or count == limit

    async def _read(self, ids: list[int]) -> _Content:
        rows = await self._store.read(self.destination, ids) if ids else ()
        ids = [row[0] for row in rows]
        digest = sha256(msgspec.json.encode([row[2] for row in rows])).hexdigest()
        try:
            if self._has_workflows and rows:
                ((_, version, _, group, text),) = rows
                return _Content(ids, digest, msgspec.Raw(readable(version, text)), group.partition("/")[0])
            messages = [to_message(version, uuid, group, text) for _, version, uuid, group, text in rows]
        except InvalidRow as error:
            return _Content(ids, digest, error)
        return _Content(ids, digest, msgspec.Raw(msgspec.json.encode({"messages": messages})))

    def _batches(self, listed: Sequence[Sequence[int]]) -> Iterator[list[int]]:
        ids: list[int] = []
        total = 0
        for row_id, size in listed:
            if ids and (len(ids) >= self._rows_max or total + size > BATCH_BYTES_MAX):
                yield ids
                ids = []
                total = 0
            ids.append(row_id)
            total += size
        if ids:
            yield ids

    async def _settle(self, claim: RelayClaim, batch: Batch, rows: _Content) -> bool:
        """Send a batch and delete its rows. Returns false if it was definitely rejected."""
        if not (ids := rows.ids):
            return True
        try:
            await self._send_while_claimed(claim, batch, rows)
        except (InvalidRow, APIError) as error:
            if isinstance(error, APIError) and not _rejects_batch(error, rows):
                if not (self._has_workflows and (error.status == 403 or error.error_type in ONE_QUEUE)):
                    raise
                self._held[ids[0]] = error
                return False
            self._rows_max = max(1, len(ids) // 2)
            if len(ids) == 1:
                await self._store.park(claim, ids[0], str(error))
                log.error("outbox: parked row %d of %r: %r", ids[0], self.destination, str(error))
            return False
        await self._store.delete(claim, ids)
        self.sent += len(ids)
        self._rows_max = min(2 * self._rows_max, self._rows_limit)
        return True

    async def _send_while_claimed(self, claim: RelayClaim, batch: Batch, rows: _Content) -> None:
        sending = asyncio.create_task(self._send(batch, rows))
        try:
            while not (await asyncio.wait({sending}, timeout=RENEW_S))[0]:
                await self._store.renew(claim)
            await sending
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)

    async def _send(self, batch: Batch, rows: _Content) -> None:
        if not DESTINATION.fullmatch(self.destination):
            raise InvalidRow("The destination must be queues/NAME or topics/NAME, with a valid name. Correct the row.")
        if isinstance(rows.body, InvalidRow):
            raise rows.body
        # If the table was truncated, the batch's ids can belong to new rows. Those must not count as sent.
        key = f"{batch.key}-{rows.digest}"
        if key == self._confirmed_key:
            return
        try:
            await self._post(rows, key)
        except NotFound as error:
            if error.error_type != "queue-not-found" or not (settings := await self._store.queue_settings(batch.ids)):
                raise
            by_queue = _read_settings(settings) if self._has_workflows else {self._name: msgspec.Raw(settings)}
            for name, each in by_queue.items():
                with suppress(Conflict):
                    await declare_queue(self._nodes, name, {}, initial=each)
            await self._post(rows, key)
        self._confirmed_key = key

    async def _post(self, rows: _Content, key: str) -> None:
        path = f"/v1/{self.destination}/messages"
        if self._has_workflows:
            path = f"/v1/queues/{self._name}/workflows/{quote(rows.workflow_id, safe='')}"
        try:
            document, _ = await self._nodes.request("POST", path, rows.body, idempotency_key=key)
        except APIError as error:
            if error.error_type == "idempotency-mismatch":  # Another release has sent these rows in its own encoding.
                return
            raise
        if self._has_workflows and "uploaded" in (document or {}):
            return
        results = (document or {}).get("messages")
        if not isinstance(results, list) or len(results) != len(rows.ids) or "message_id" not in results[0]:
            raise Unavailable("the response does not confirm the messages: check that the URL is a node's", "unknown")


def _read_settings(text: str) -> dict[str, msgspec.Raw]:
    try:
        return msgspec.json.decode(text, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError as error:
        raise InvalidRow(f"The queue settings must be a JSON object: {error}. Correct the row.") from None


def _rejects_batch(error: APIError, rows: _Content) -> bool:
    """Whether the batch's own rows are the cause, so that a smaller batch should replace it."""
    if error.error_type in NO_CAPACITY:
        size = len(rows.body) if isinstance(rows.body, msgspec.Raw) and not rows.workflow_id else 0
        exceeds_queue = error.problem.get("subtype") == "bytes-max" and size > error.problem.get("limit", size)
        return len(rows.ids) > 1 or exceeds_queue
    return error.status == 413 or error.error_type in (INVALID | INVALID_WORKFLOW if rows.workflow_id else INVALID)
