"""Received messages, and the ways to settle them: ack, nack, release, dead-letter and transactions."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from types import TracebackType
from typing import Any, Self, Unpack

from trimaran.client.base_queue import Ack, BaseQueue
from trimaran.client.errors import APIError, Conflict, DeadLetter, LeaseLost, NotFound, RetryLater, Unavailable
from trimaran.client.leases import RENEWAL_DIVISOR, now_s
from trimaran.client.nodes import Response
from trimaran.client.options import Duration, Options, delay_ms_of
from trimaran.client.pickling import ProcessBound
from trimaran.client.sent import message_ids
from trimaran.client.tracebacks import format_traceback
from trimaran.client.tracing import ProcessSpan, current_trace, is_configured

REASON_BYTES_MAX = 1000
"""Longer failure reasons are truncated to this size."""
NOTE_BYTES_MAX = 64 * 1024
"""Maximum size of a note."""
log = logging.getLogger("trimaran")


def fit_reason(reason: str) -> str:
    """Truncate a failure reason. A traceback first loses its outermost frames, because it ends with the exception."""
    encoded = reason.encode(errors="replace")
    header = b"Traceback (most recent call last):\n"
    frame = b'\n  File "'
    if len(encoded) > REASON_BYTES_MAX and encoded.startswith(header) and frame in encoded:
        header += b"  ..."
        start = encoded.find(frame, len(encoded) + len(header) - REASON_BYTES_MAX)
        encoded = header + encoded[start if start >= 0 else encoded.rfind(frame) :]
    return encoded[:REASON_BYTES_MAX].decode(errors="ignore")


class BaseMessage[T](ProcessBound):
    """The fields of a received message, shared by the blocking and asyncio classes.

    Attributes:
        id: The message's id within its queue.
        receipt: The token that identifies this delivery and its lease.
        attributes: The attributes that the message was sent with.
        key: The message's lookup key; empty if it has none.
        group: The message's group; empty if it has none.
        priority: The message's priority, from 0 to 9.
    """

    _span: ProcessSpan | None = None

    def __init__(self, raw: dict[str, Any], decode: Callable[[str | bytes, Mapping[str, Any]], T]) -> None:
        self.raw = raw
        """The message as the HTTP API returned it."""
        self._decode = decode
        self._decoded: T | None = None
        self.id: int = raw["message_id"]
        self.receipt: str = raw["receipt"]
        self.attempt: int = raw["attempt"]
        """The number of this delivery attempt, starting at 1."""
        self.attributes: Mapping[str, str | int | float | bool | bytes] = raw["attributes"]
        self.key: str = raw.get("key", "")
        self.group: str = raw.get("group", "")
        self.priority: int = raw.get("priority", 0)

    @property
    def body(self) -> T:
        """The body, decoded as the queue's body type. Raises `ValueError` if it does not match that type."""
        if self._decoded is None:
            self._decoded = self._decode(self.raw["body"], self.attributes)
        return self._decoded

    @property
    def sent_at(self) -> datetime:
        """The time at which the message was sent."""
        return datetime.fromisoformat(self.raw["timestamp"])

    def _start_span(self, queue: str) -> None:
        """Continue the message's trace in the calling thread or task, until `_end_span`."""
        if self._span is None and is_configured():
            self._span = ProcessSpan(queue, self.id, self.attributes)

    def _end_span(self, error: BaseException | None) -> None:
        span, self._span = self._span, None
        if span is not None:
            span.end(error)

    def __repr__(self) -> str:
        return f"<message {self.id}, attempt {self.attempt}>"


class AsyncMessage[T](BaseMessage[T]):
    """A received message. The client extends its lease until it is settled.

    `async with message:` acks the message if the block succeeds. If the block raises an exception, the message is
    nacked, and the exception is logged and suppressed so that the consumer continues with the next message. Raise
    `RetryLater` or `DeadLetter` to postpone or dead-letter the message instead.

    A `CancelledError` that does not come from cancelling the consumer is such a failure too. Any other `BaseException`
    counts as an attempt and propagates. Cancellation, `KeyboardInterrupt` and `SystemExit` stop the consumer, and
    release the message without counting an attempt.

    If the lease is lost, because the message was cancelled or no node was reachable in time, `is_lost` becomes true and
    the block is cancelled.

    If OpenTelemetry is configured, the block runs in a span that continues the trace of the message.
    """

    _result: str | None = None
    _on_return: Callable[[AsyncMessage[T]], None] | None = None
    """Called when the message goes back to its queue, by a nack or because its lease was lost."""
    traceback = ""
    """Internal: the traceback to send if this message is nacked. The cluster stores it with the message."""
    logs_failure = True
    """Internal: whether the `async with` block logs its exception. The task worker writes its own log line."""
    starts_span = True
    """Internal: whether the block runs in a span. The task worker starts its own."""
    _may_be_acked = False
    """Whether an ack's outcome is still unknown. A failed extension then does not show a lost lease."""

    def __init__(
        self,
        queue: BaseQueue[T],
        raw: dict[str, Any],
        lease_ms: int,
        *,
        is_repeat: bool = False,
        remaining_ms: int | None = None,
    ) -> None:
        """Wrap a message from a receive response, and start extending its lease.

        `remaining_ms` is the time left on the lease. A node omits it while it has no estimate of the cluster's clock.
        If `is_repeat` is true, such a response may be the stored result of an earlier attempt, so the lease is extended
        immediately.
        """
        super().__init__(raw, queue.codec.decode)
        self.queue = queue
        self.lease_ms = lease_ms
        assumed_ms = lease_ms * (1 - 1 / RENEWAL_DIVISOR) if is_repeat else lease_ms
        self.lease_deadline_s = now_s() + (assumed_ms if remaining_ms is None else remaining_ms) / 1000
        self.is_held = False
        self.is_lost = False
        self._lost_reason = ""
        self.pending_acks: set[asyncio.Future[bool | None]] | None = None
        """Internal: if set, the block's ack is sent in the background, and its future is added to this set."""
        self._on_ack: Callable[[asyncio.Future[bool | None]], None] | None = None
        self._worker: asyncio.Task[Any] | None = None
        queue.client.leases.track(self)

    @property
    def result(self) -> str | None:
        """The note to store with the ack when the `async with` block succeeds."""
        return self._result

    @result.setter
    def result(self, note: str | None) -> None:
        _check_note(note)
        self._result = note

    async def ack(self, note: str | None = None) -> None:
        """Acknowledge the message, which removes it from the queue.

        Args:
            note: A result of up to 64 KiB, which `wait_for` returns.

        Raises:
            LeaseLost: The lease expired, or the message was cancelled.
        """
        _check_note(note)
        try:
            is_acked = await self._submit_ack(note)
        except APIError:  # The message is still unsettled.
            self.queue.client.leases.track(self)
            raise
        # An earlier attempt, whose response was lost, may have acked the message.
        if is_acked is None:
            is_acked = await self._is_gone()
        if not is_acked:
            raise LeaseLost(f"cannot ack {self!r}: its lease was lost")

    async def nack(self, reason: str = "", *, delay: Duration | None = None) -> None:
        """Record a failed attempt, and return the message for redelivery.

        The message is dead-lettered if it has reached the queue's `attempts_max`.

        Args:
            reason: Text for the message's history, truncated to 1,000 bytes.
            delay: How long to wait before redelivery. Defaults to the queue's backoff. A negative delay counts as 0.

        Raises:
            LeaseLost: The lease expired, or the message was cancelled.
            ValueError: `delay` is not a duration of at most ten years. The message has been nacked without it.
        """
        await (self._nack(reason, {}) if delay is None else self._nack_with_delay(reason, delay, {}))

    async def note(self, note: str) -> None:
        """Store a progress note of up to 64 KiB with the message, replacing the previous one.

        Raises:
            LeaseLost: The lease expired, or the message was cancelled.
        """
        _check_note(note)
        params = {"receipts": [self.receipt], "lease_ms": self.lease_ms, "notes": {self.receipt: note}}
        response = await self.queue.post("extend", params, deduplicate=False)
        if response.document["results"][0]["status"] != "extended":
            raise LeaseLost(f"cannot store a note for {self!r}: its lease was lost")

    async def release(self, reason: str = "", *, delay: Duration = 0) -> None:
        """Return the message for redelivery without counting an attempt.

        Args:
            reason: Text for the message's history.
            delay: How long to wait before redelivery. A negative delay counts as 0.

        Raises:
            LeaseLost: The lease expired, or the message was cancelled.
            ValueError: `delay` is not a duration of at most ten years. The message has been released without it.
        """
        await self._nack_with_delay(reason, delay, {"delay_ms": 0, "failed": False})

    async def dead_letter(self, reason: str = "") -> None:
        """Dead-letter the message now, even if it has attempts left.

        Args:
            reason: The reason to record with the dead letter.

        Raises:
            LeaseLost: The lease expired, or the message was cancelled.
        """
        await self._nack(reason, {"give_up": True})

    async def _nack_with_delay(self, reason: str, delay: Duration, fields: dict[str, Any]) -> None:
        """Return the message even if the delay is invalid, so that it does not wait for its lease to expire."""
        delay_ms = delay_ms_of(delay)
        await self._nack(reason, fields if delay_ms is None else fields | {"delay_ms": delay_ms})
        if delay_ms is None:
            raise ValueError(
                f"{self!r} was returned without its delay of {delay!r}: give seconds or a timedelta, at most ten years"
            )

    async def _nack(self, reason: str, fields: dict[str, Any]) -> None:
        self._untrack()
        if self._on_return is not None:
            self._on_return(self)
        params = {"receipts": [self.receipt], "reason": fit_reason(reason), **fields}
        response = await self.queue.post_nack(params, self.traceback)
        if response.document["results"][0]["status"] != "nacked" and not response.is_repeat:
            raise LeaseLost(f"cannot nack {self!r}: its lease was lost")

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[AsyncTransaction]:
        """Like `async with message:`, but commit the ack and the transaction's sends atomically.

            async with message.transaction() as transaction:
                transaction.send(emails, "order paid")

        Nothing is sent if the block raises an exception or the lease is lost.
        """
        transaction = AsyncTransaction()
        self._enter()
        try:
            yield transaction
        except BaseException as error:
            if not await self.settle(error):
                raise
        else:
            await self.settle(None, transaction)

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return await self.settle(error)

    def mark_lost(self, reason: str) -> None:
        """Internal: record that the lease was lost, and cancel the task that is processing the message."""
        self._untrack()
        if self._may_be_acked:
            return
        self.is_lost = True
        self._lost_reason = reason
        if self._on_return is not None:
            self._on_return(self)
        if self._worker is not None:
            self._worker.cancel()

    async def settle(self, error: BaseException | None, transaction: AsyncTransaction | None = None) -> bool:
        """Internal: settle the message when its block exits, and return whether to suppress the block's exception.

        A failure to settle is only logged: the message will be redelivered, and the consumer should continue.
        """
        self._end_span(error)
        worker, self._worker = self._worker, None
        if self.is_lost:
            log.warning("lost the lease of %r from %s during processing: %s", self, self.queue.name, self._lost_reason)
            return await _uncancel(worker, error)
        if isinstance(error, asyncio.CancelledError) and worker is not None and not worker.cancelling():
            cause, error = error, RuntimeError("the block raised CancelledError, but the consumer was not cancelled")
            error.__cause__ = cause
        try:
            if error is None and (self.is_held or (transaction is not None and transaction.sends)):
                try:
                    await self._commit(transaction)
                except APIError as rejection:
                    error = rejection
                    self.logs_failure = True
            if error is not None:
                await self._settle_failure(error, is_stopping=_stops_consumer(error, worker))
        except (LeaseLost, Unavailable, APIError) as failure:
            log.warning("could not settle %r from %s; it may be redelivered: %s", self, self.queue.name, failure)
        finally:
            self._untrack()
        return error is None or isinstance(error, Exception)

    async def _settle_failure(self, error: BaseException, *, is_stopping: bool) -> None:
        """Log the block's exception, and settle the message accordingly unless the block already did."""
        if isinstance(error, DeadLetter) and self.logs_failure:
            log.warning("dead-lettering %r from %s: %s", self, self.queue.name, error)
        elif isinstance(error, Exception) and not isinstance(error, RetryLater) and self.logs_failure:
            log.error("processing %r from %s failed", self, self.queue.name, exc_info=error)
        if not self.is_held:
            return
        if not (self.traceback or is_stopping or isinstance(error, RetryLater)):
            self.traceback = format_traceback(error)
        match error:
            case RetryLater():
                try:
                    await self._postpone(error)
                except ValueError as invalid:
                    log.error("invalid RetryLater in %s: %s", self.queue.name, invalid)
            case DeadLetter():
                await self.dead_letter(str(error))
            case _ if is_stopping:
                await self.release("the consumer was stopped")
            case _:
                await self.nack(describe_error(error))

    async def _postpone(self, request: RetryLater) -> None:
        # A rate limit refunds a message that returns without a delay. But this handler has run, and may have called the
        # service that the limit protects.
        delay_ms = delay_ms_of(request.delay)
        delay = 0.001 if delay_ms == 0 else request.delay
        if not request.whole_queue or delay_ms is None:
            return await self.release(str(request), delay=delay)
        with self.queue.client.throttling(self.queue.name):
            try:
                await self._nack_with_delay(str(request), delay, {"failed": False, "whole_queue": True})
            except APIError as rejection:  # The cluster's upgrade may not be finished.
                await self.release(str(request), delay=delay)
                log.warning("postponed only %r, and not the whole queue %s: %s", self, self.queue.name, rejection)

    def _enter(self) -> None:
        if self.starts_span:
            self._start_span(self.queue.name)
        self._worker = asyncio.current_task()
        if self.is_lost and self._worker is not None:
            self._worker.cancel()

    async def _commit(self, transaction: AsyncTransaction | None) -> None:
        if transaction is None or not transaction.sends:
            if self.pending_acks is None:
                await self.ack(self.result)
            else:
                self._ack_in_background(self.pending_acks)
            return
        ack: dict[str, Any] = {"queue": self.queue.name, "receipts": [self.receipt]}
        if self.result is not None:
            ack["notes"] = {self.receipt: self.result}
        steps = {"acks": [ack], "sends": transaction.sends}
        try:
            response = await self.queue.client.nodes.request("POST", "/v1/transactions", steps, trace=transaction.trace)
        except Conflict as rejection:
            if rejection.error_type != "stale-receipt":
                raise
            raise LeaseLost(
                f"cannot commit the transaction of {self!r}: its lease was lost, so nothing was sent"
            ) from rejection
        transaction.message_ids = message_ids(step["messages"][0] for step in response.document["sends"])

    def _submit_ack(self, note: str | None) -> asyncio.Future[bool | None]:
        self._untrack()
        ack = self.queue.acks.submit_nowait(Ack(self.receipt, note))
        if self._on_ack is not None:
            self._on_ack(ack)
        return ack

    def _ack_in_background(self, acks: set[asyncio.Future[bool | None]]) -> None:
        def on_done(ack: asyncio.Future[bool | None]) -> None:
            acks.discard(ack)
            if not ack.cancelled() and (ack.exception() is not None or ack.result() is False):
                reason = ack.exception() or "its lease was lost before the ack"
                log.warning("could not settle %r from %s; it may be redelivered: %s", self, self.queue.name, reason)

        ack = self._submit_ack(self.result)
        acks.add(ack)
        ack.add_done_callback(on_done)

    async def _is_gone(self) -> bool:
        try:
            await self.queue.client.nodes.request("GET", f"{self.queue.path}/messages/{self.id}")
        except NotFound:
            return True
        return False

    def _untrack(self) -> None:
        if self.is_held:
            self.queue.client.leases.untrack(self)


def _check_note(note: object) -> None:
    if note is not None and not isinstance(note, str):
        raise TypeError(f"a note or result must be a string, not {type(note).__name__}: encode it, as with json.dumps")


def describe_error(error: BaseException, describe: Callable[[object], str] = repr) -> str:
    """Return `describe(error)`. If the exception's `__repr__` or `__str__` raises, return the name of its class."""
    try:
        return describe(error)
    except Exception:
        return type(error).__name__


def _stops_consumer(error: BaseException, worker: asyncio.Task[Any] | None) -> bool:
    """Whether `error` is a request to stop the consumer, which says nothing about the message."""
    if isinstance(error, asyncio.CancelledError):
        # A blocking consumer has no task that could have been cancelled, so there the error came from its own code.
        return worker is not None
    return isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit)


async def _uncancel(worker: asyncio.Task[Any] | None, error: BaseException | None) -> bool:
    """Undo the cancellation by `mark_lost`, so that the task continues with its next message.

    Returns whether to suppress the block's exception.
    """
    raised = error
    if worker is not None:
        if not isinstance(error, asyncio.CancelledError):  # The block exited before the cancellation was delivered.
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as cancelled:
                raised = cancelled
        if worker.uncancel() and isinstance(raised, asyncio.CancelledError):  # Other code cancelled the task too.
            if raised is error:
                return False
            raise raised
    return error is None or isinstance(error, Exception | asyncio.CancelledError)


class AsyncTransaction(ProcessBound):
    """Messages to send atomically with an ack. See `AsyncMessage.transaction`."""

    def __init__(self) -> None:
        self.sends: list[dict[str, Any]] = []
        self.message_ids: list[int] = []
        """After the commit, what `send` of a queue would have returned for each message. Empty without a commit."""
        self.trace: dict[str, str] = {}
        """Internal: the trace headers for the commit, from the first send that ran in a span."""

    def send[S](self, queue: BaseQueue[S], body: S, **options: Unpack[Options]) -> None:
        """Add a message, which is sent only if the transaction commits. Takes the options of `AsyncQueue.send`."""
        self.sends.append({"queue": queue.name, "messages": [queue.codec.message(body, options)]})
        self.trace = self.trace or current_trace()


def messages_of[T](queue: BaseQueue[T], response: Response, lease_ms: int) -> list[AsyncMessage[T]]:
    """Wrap the messages of a receive's response, or of a delivery on a stream."""
    document, is_repeat = response
    remaining_ms = document.get("lease_remaining_ms")
    return [
        AsyncMessage(queue, raw, lease_ms, is_repeat=is_repeat, remaining_ms=remaining_ms)
        for raw in document["messages"]
    ]
