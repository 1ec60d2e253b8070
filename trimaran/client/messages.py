"""A message that was received: yours until it is settled, for its lease is extended meanwhile."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Self, TypeVar, Unpack

from trimaran.client.aliases import Aliased
from trimaran.client.errors import APIError, Conflict, DeadLetter, LeaseLost, NotFound, RetryLater, Unavailable
from trimaran.client.leases import RENEWAL_DIVISOR, now_s
from trimaran.client.options import Duration, Options, milliseconds

if TYPE_CHECKING:
    from trimaran.client.queues import AsyncQueue

T = TypeVar("T")
S = TypeVar("S")
REASON_BYTES_MAX = 1000
"""So much of an exception is kept as the reason of a failed delivery."""
NOTE_BYTES_MAX = 64 * 1024
"""So much may be left with a message."""
log = logging.getLogger("trimaran")


class BaseMessage(Aliased, Generic[T]):
    """What a message says of itself, with and without asyncio."""

    def __init__(self, raw: dict[str, Any], decode: Callable[[str | bytes, Mapping[str, Any]], T]) -> None:
        self.raw = raw
        """The message as the API has it."""
        self._decode = decode
        self._decoded: T | None = None
        self.id: int = raw["message_id"]
        self.receipt: str = raw["receipt"]
        self.attempt: int = raw["attempt"]
        """1 for the first delivery."""
        self.attributes: Mapping[str, str | int | float | bool | bytes] = raw["attributes"]
        self.key: str = raw.get("key", "")
        self.group: str = raw.get("group", "")
        self.priority: int = raw.get("priority", 0)

    @property
    def body(self) -> T:
        """The body, as the queue's type. Raises `ValueError` if it is none."""
        if self._decoded is None:
            self._decoded = self._decode(self.raw["body"], self.attributes)
        return self._decoded

    @property
    def sent_at(self) -> datetime:
        """When it was sent."""
        return datetime.fromisoformat(self.raw["timestamp"])

    def __repr__(self) -> str:
        return f"<message {self.id}, attempt {self.attempt}>"


class Ack(NamedTuple):
    """What is acked, and what is left with it."""

    receipt: str
    note: str | None


class AsyncMessage(BaseMessage[T]):
    """`async with message:` acks it when the block ends, and hands it back with the reason when the block raises.

    What was raised is logged, and goes no further: the next message is not to suffer. When the lease is lost, because
    the message was cancelled or no node could be reached for too long, the block is cancelled.
    """

    result: str | None = None
    """The note that is left with the message when its block ends."""

    def __init__(self, queue: AsyncQueue[T], raw: dict[str, Any], lease_ms: int, *, is_repeat: bool = False) -> None:
        """is_repeat: the answer is that of an earlier request, so nobody here knows when the lease began."""
        super().__init__(raw, queue.codec.decode)
        self.queue, self.lease_ms = queue, lease_ms
        self.lease_deadline_s = now_s() + lease_ms / 1000 * (1 - 1 / RENEWAL_DIVISOR if is_repeat else 1)
        self.is_held, self.is_lost = False, False
        self._lost_reason = ""
        self.pending_acks: set[asyncio.Future[bool | None]] | None = None
        """Acks under way, if the next message is begun before this one's ack is answered."""
        self._worker: asyncio.Task[Any] | None = None
        queue.client.leases.track(self)

    async def ack(self, note: str | None = None) -> None:
        """It is done, and never comes again. Raises `LeaseLost`.

        note: what came of it, up to `NOTE_BYTES_MAX`. Whoever waits for the message gets it.
        """
        self._untrack()
        try:
            is_acked = await self.queue.acks.submit(Ack(self.receipt, note))
        except APIError:  # it is still to be settled
            self.queue.client.leases.track(self)
            raise
        if is_acked is None:  # an earlier request may have done it, whose answer has not come
            is_acked = await self._is_gone()
        if not is_acked:
            raise LeaseLost(f"{self!r} was not yours any more when it was acked")

    async def nack(self, reason: str = "", *, delay: Duration | None = None) -> None:
        """Have it delivered again: after `delay`, else as the queue's backoff says. Its attempt has failed.

        Raises `LeaseLost`.
        """
        await self._nack(reason, {} if delay is None else {"delay_ms": milliseconds(delay)})

    async def note(self, note: str) -> None:
        """Tell how far it is. Whoever looks after the message sees the last note. Raises `LeaseLost`."""
        params = {"receipts": [self.receipt], "lease_ms": self.lease_ms, "notes": {self.receipt: note}}
        response = await self.queue.post("extend", params, deduplicate=False)
        if response.document["results"][0]["status"] != "extended":
            raise LeaseLost(f"{self!r} was not yours any more when you left a note")

    async def release(self, reason: str = "", *, delay: Duration = 0) -> None:
        """Hand it back as if it had not been received: this was no attempt. Raises `LeaseLost`."""
        await self._nack(reason, {"delay_ms": milliseconds(delay), "failed": False})

    async def dead_letter(self, reason: str = "") -> None:
        """Make it a dead letter, whatever attempts are left. Raises `LeaseLost`."""
        await self._nack(reason, {"give_up": True})

    async def _nack(self, reason: str, fields: dict[str, Any]) -> None:
        self._untrack()
        reason = reason.encode(errors="replace")[:REASON_BYTES_MAX].decode(errors="ignore")
        response = await self.queue.post(
            "nack", {"receipts": [self.receipt], "reason": reason, **fields}, deduplicate=False
        )
        if response.document["results"][0]["status"] != "nacked" and not response.is_repeat:
            raise LeaseLost(f"{self!r} was not yours any more when it was handed back")

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[AsyncTransaction]:
        """`async with message.transaction() as tx:` does as `async with message:`, and sends what `tx.send` was given
        when the message is done, and not otherwise: all in one step."""
        transaction = AsyncTransaction()
        self._enter()
        try:
            yield transaction
        except BaseException as error:
            if not await self.settle(error):
                raise
        else:
            await self.settle(None, transaction.sends)

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return await self.settle(error)

    def mark_lost(self, reason: str) -> None:
        """The lease is gone: stop whoever works for it."""
        self.is_lost, self._lost_reason = True, reason
        self._untrack()
        if self._worker is not None:
            self._worker.cancel()

    async def settle(self, error: BaseException | None, sends: list[dict[str, Any]] | None = None) -> bool:
        """Settle as the block has ended. Returns whether its exception goes no further.

        Whatever keeps the message from being settled is logged: it comes again, and the next one is not to suffer.
        """
        worker, self._worker = self._worker, None
        if self.is_lost:
            log.warning("%r of %s was lost while it was worked on: %s", self, self.queue.name, self._lost_reason)
            return await _uncancel(worker, error)
        try:
            if error is None and (self.is_held or sends):
                try:
                    await self._commit(sends or [])
                except APIError as rejection:
                    error = rejection
            if error is not None:
                await self._settle_failure(error)
        except (LeaseLost, Unavailable, APIError) as failure:
            log.warning("%r of %s may be delivered once more: %s", self, self.queue.name, failure)
        finally:
            self._untrack()
        return error is None or isinstance(error, Exception)

    async def _settle_failure(self, error: BaseException) -> None:
        """Hand it back as the exception says, unless it was settled in the block."""
        if isinstance(error, DeadLetter):
            log.warning("%r of %s is given up: %s", self, self.queue.name, error)
        elif isinstance(error, Exception) and not isinstance(error, RetryLater):
            log.error("%r of %s failed", self, self.queue.name, exc_info=error)
        if not self.is_held:
            return
        match error:
            case RetryLater():
                await self.release(str(error), delay=error.delay)
            case DeadLetter():
                await self.dead_letter(str(error))
            case Exception():
                await self.nack(repr(error))
            case _:
                await self.release("its consumer was stopped")

    def _enter(self) -> None:
        self._worker = asyncio.current_task()
        if self.is_lost and self._worker is not None:
            self._worker.cancel()

    async def _commit(self, sends: list[dict[str, Any]]) -> None:
        if not sends:
            return (
                await self.ack(self.result) if self.pending_acks is None else self._ack_in_background(self.pending_acks)
            )
        ack: dict[str, Any] = {"queue": self.queue.name, "receipts": [self.receipt]}
        if self.result is not None:
            ack["notes"] = {self.receipt: self.result}
        steps = {"acks": [ack], "sends": sends}
        try:
            await self.queue.client.nodes.request("POST", "/v1/transactions", steps)
        except Conflict as rejection:
            if rejection.error_type != "stale-receipt":
                raise
            raise LeaseLost(f"{self!r} was not yours any more: nothing was sent") from rejection

    def _ack_in_background(self, acks: set[asyncio.Future[bool | None]]) -> None:
        def on_done(ack: asyncio.Future[bool | None]) -> None:
            acks.discard(ack)
            if not ack.cancelled() and (ack.exception() is not None or ack.result() is False):
                reason = ack.exception() or "it was not yours any more when it was acked"
                log.warning("%r of %s may be delivered once more: %s", self, self.queue.name, reason)

        self._untrack()
        ack = self.queue.acks.submit_nowait(Ack(self.receipt, self.result))
        acks.add(ack)
        ack.add_done_callback(on_done)

    async def _is_gone(self) -> bool:
        try:
            await self.queue.client.nodes.request("GET", f"{self.queue.path}/messages/{self.id}")
        except NotFound:
            return True
        return False

    def _untrack(self) -> None:
        self.queue.client.leases.untrack(self)


async def _uncancel(worker: asyncio.Task[Any] | None, error: BaseException | None) -> bool:
    """The worker was cancelled for its message's sake, and has left the block: it shall go on with the next. Returns
    whether the block's exception goes no further."""
    raised = error
    if worker is not None:
        if not isinstance(error, asyncio.CancelledError):  # the block has ended before it came to that
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as cancelled:
                raised = cancelled
        if worker.uncancel() and isinstance(raised, asyncio.CancelledError):  # somebody else wants it to end, too
            if raised is error:
                return False
            raise raised
    return error is None or isinstance(error, Exception | asyncio.CancelledError)


class AsyncTransaction:
    """What is to be sent when a message is done."""

    def __init__(self) -> None:
        self.sends: list[dict[str, Any]] = []

    def send(self, queue: AsyncQueue[S], body: S, **options: Unpack[Options]) -> None:
        """Send it then."""
        self.sends.append({"queue": queue.name, "messages": [queue.codec.message(body, options)]})
