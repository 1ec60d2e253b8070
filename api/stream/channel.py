"""The connection under a stream: flow control in both directions, memory accounting, pings and closing."""

import asyncio
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any, cast

from trimaran.api.access.authentication import expired
from trimaran.api.access.rights import AccessKey
from trimaran.api.http.client_sockets import limit_unread_time
from trimaran.api.http.connection import CLOSE_DELAY_S
from trimaran.api.http.encoder import WRITE_BYTES
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Reservation
from trimaran.api.http.problem import Problem, to_problem
from trimaran.api.http.settings import HttpSettings
from trimaran.api.stream.frames import PING_INTERVAL_MS, REQUESTS_MAX, SILENCE_MS, Encoding, Frame
from trimaran.api.stream.websocket import (
    BINARY,
    CLOSE,
    CONTINUATION,
    PING,
    PONG,
    TEXT,
    CloseCode,
    Reader,
    StreamError,
    check_close,
    check_text,
    encode_message,
    violation,
)
from trimaran.cluster.network.wire import ClientProcess
from trimaran.cluster.runtime.time_slices import time_slice

REQUEST_OVERHEAD_BYTES = 2048
"""Memory that a request in flight takes besides its body: its task, its operation and their bookkeeping."""
IN_FLIGHT_BYTES_MAX = 8 * 1024 * 1024
"""Memory of the requests in flight at which the gateway stops reading a stream."""
UNSENT_BYTES_MAX = 256 * 1024
"""Unsent output at which the gateway stops reading a stream, because further requests would only add to it."""
STALL_S = 1.0
"""No more messages are fetched for a stream that has been congested for this long. Every large delivery causes a brief
congestion, and stopping at once would cancel the next receive each time.
"""
PINGS_PER_SILENCE = 3


class Channel(asyncio.Protocol, ABC):
    """Exchanges frames with one client. The frames that one event-loop iteration writes form one WebSocket message.

    `is_congested` is set while the client reads more slowly than the gateway writes, and `is_stalled` if that lasts.
    `is_unresponsive` is set from the time at which a silent client lets a lease run out until it is heard from again.
    """

    process = ClientProcess()

    def __init__(self, encoding: Encoding, reservation: Reservation, settings: HttpSettings) -> None:
        self.encoding = encoding
        self._settings = settings
        self.is_open = False
        self.is_congested = False
        self.is_stalled = False
        self.is_unresponsive = False
        self.in_flight = 0
        self._in_flight_bytes = 0
        self.may_hold_acks = True
        """Cleared once the stream has subscribed to a queue in which an ack can make another message available."""
        self.heard_s = time.monotonic()
        self.respond_by_s = inf
        """Shortly before the first lease ends that has begun since the client was last heard from."""
        self.expires_s = inf
        """When the stream's temporary key expires, by the wall clock."""
        self.renewed_with: AccessKey | None = None
        """The temporary key with which the client last renewed this stream, and so extended `expires_s`. This key may
        have been issued under another `Trust` than the key that opened the stream, so it needs its own check for
        revocation.
        """
        self._pinged_s = -inf
        self._silence_ms = 0
        """The limit that the client has chosen, if any."""
        self._input = reservation.sibling()
        self._output = reservation.sibling()
        self._reader = Reader(UNCOUNTED_BYTES)
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport
        self._unsent: list[tuple[str, int, Any]] = []
        self._backlog: deque[memoryview] = deque()
        """Encoded output that the transport has not been given yet."""
        self._backlog_bytes = 0
        self._written_bytes = 0
        self._is_paused = False
        """Whether the transport's buffer is full."""
        self._holds_back = False
        """Whether output is kept in `_backlog`, instead of being written, while the transport's buffer is full. This is
        true for TLS. As soon as the client reads a little, a TLS transport moves its whole buffer to the underlying
        socket transport, and no longer reports those bytes as buffered. That memory could not be accounted for, so a
        TLS transport must never be given much data at once.
        """
        self._is_reading = True
        self._is_flush_due = False
        self._is_over_budget = False
        self._is_lost = False
        self._is_suspended = False
        self._deferred: asyncio.Task[None] | None = None
        """Continues with the buffered input in the next time slice."""
        self._timer: asyncio.TimerHandle | None = None
        """The deadline for the client to read; after the close frame, for it to disconnect."""

    @abstractmethod
    def handle(self, batch: list[Frame]) -> None:
        """Start the work for the frames of one message. Raises `StreamError`."""

    @abstractmethod
    def on_flow_changed(self) -> None:
        """React to the end of a congestion, or to a change of `is_stalled` or `is_unresponsive`."""

    @abstractmethod
    def on_closed(self, code: CloseCode) -> None:
        """Release the stream's resources. This is called once."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take over the connection."""
        self._transport = cast(asyncio.Transport, transport)
        self.is_open = True
        self._transport.set_write_buffer_limits(WRITE_BYTES)
        self._holds_back = transport.get_extra_info("sslcontext") is not None

    def admit(self, account: str, message_bytes_max: int) -> None:
        """Charge the stream's memory to an authenticated caller's account, and allow larger messages."""
        self._input.transfer_to(account)
        self._output.transfer_to(account)
        self._reader.bytes_max = message_bytes_max

    # --- input --------------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Handle the messages that are complete, as far as the limits allow."""
        if self.is_open:
            self.heard_s = time.monotonic()
            self.respond_by_s = inf
            if self.is_unresponsive:
                self.is_unresponsive = False
                self.on_flow_changed()
            self._reader.buffer += data
            self._read()
        elif data[0] & 0x0F == CLOSE and len(data) > 1 and len(data) == 6 + (data[1] & 0x7F):
            # The client has responded to this node's close frame. In any other case, `_timer` ends the wait.
            self._transport.close()

    def suspend(self, *, is_suspended: bool) -> None:
        """Stop or continue handling input."""
        self._is_suspended = is_suspended
        if not is_suspended:
            self._read()

    def begin_request(self, body_bytes: int) -> None:
        """Count a request as in flight."""
        self.in_flight += 1
        self._in_flight_bytes += body_bytes + REQUEST_OVERHEAD_BYTES

    def end_request(self, body_bytes: int) -> None:
        """Count a request as finished. The next flush releases its memory and continues reading."""
        self.in_flight -= 1
        self._in_flight_bytes -= body_bytes + REQUEST_OVERHEAD_BYTES
        if self._input.size or self._reader.buffer:
            self._schedule_flush()

    def _is_blocked(self) -> bool:
        return (
            self._is_suspended
            or self.in_flight >= REQUESTS_MAX
            or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            or (self._is_over_budget and self.in_flight > 0)
            or self._output.size >= UNSENT_BYTES_MAX
            or len(self._unsent) >= REQUESTS_MAX
        )

    def _read(self) -> None:
        """Handle buffered input, then update its reservation and decide whether to read more from the socket."""
        reader = self._reader
        is_incomplete = False
        try:
            while self.is_open and reader.buffer and self._deferred is None and not self._is_blocked():
                if time_slice.is_used_up():
                    self._deferred = self._loop.create_task(self._read_later())
                elif (message := reader.read()) is None:
                    is_incomplete = True
                    break
                else:
                    self._on_message(*message)
        except StreamError as error:
            self.close(error.code, error.problem)
        except Exception as error:  # an unhandled exception in a callback would terminate the gateway
            self.close(CloseCode.INTERNAL_ERROR, to_problem(error, "STREAM"))
        self._reserve_input()
        if self._is_lost:
            if self._deferred is None:
                self._end(CloseCode.CONNECTION_LOST)
        elif self.is_open:
            has_backlog = not is_incomplete and len(reader.buffer) > UNCOUNTED_BYTES
            self._set_reading(not has_backlog)

    async def _read_later(self) -> None:
        await time_slice.wait_for_next()
        self._deferred = None
        self._read()

    def _reserve_input(self) -> None:
        """Charge the input to the budget. Beyond it, wait for the requests in flight, or close if there are none."""
        size = self._reader.size + self._in_flight_bytes
        self._is_over_budget = (size > UNCOUNTED_BYTES or self._input.size > 0) and not self._input.resize(size)
        if not self._is_over_budget:
            return
        if self.in_flight:
            self._input.resize(size, force=True)
        else:
            self.close(CloseCode.TRY_AGAIN, self._input.refusal())

    def _set_reading(self, is_reading: bool) -> None:
        if is_reading != self._is_reading and not self._transport.is_closing():
            self._is_reading = is_reading
            if is_reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _on_message(self, opcode: int, payload: bytearray) -> None:
        if opcode == CONTINUATION:
            return
        if opcode == TEXT:
            check_text(payload)
        if opcode <= BINARY:
            self.handle(self.encoding.read(opcode, payload))
        elif opcode == PING:
            self._write(PONG, bytes(payload))
        elif opcode == CLOSE:
            check_close(payload)
            self.close(CloseCode.NORMAL)
            self._transport.close()

    # --- silence ------------------------------------------------------------------------------------------------------

    def allow_silence(self, limit_ms: int) -> None:
        """Let the client neither write nor read for this long. The longest limit that it has chosen applies."""
        self._silence_ms = max(self._silence_ms, limit_ms)
        if not self._transport.is_closing():
            limit_unread_time(self._transport, self._unread_ms)

    @property
    def _unread_ms(self) -> int:
        return max(self._silence_ms, self._settings.body_timeout_ms)

    def check_silence(self, now_s: float) -> None:
        """Ping a client that has been silent, and close the stream if it stays so."""
        limit_ms = self._silence_ms or SILENCE_MS
        silent_ms = 1000 * (now_s - self.heard_s)
        if silent_ms >= limit_ms and self._pinged_s > self.heard_s and not self._is_blocked():
            detail = f"The client sent nothing, not even a pong, for {limit_ms} ms."
            self.close(CloseCode.SILENT, violation(CloseCode.SILENT, detail).problem)
        elif now_s >= self.respond_by_s:
            self.challenge()
        elif 1000 * (now_s - max(self.heard_s, self._pinged_s)) >= min(PING_INTERVAL_MS, limit_ms / PINGS_PER_SILENCE):
            self._ping()

    def challenge(self) -> None:
        """Stop the deliveries to a client that has missed `respond_by_s`, until it responds to a ping."""
        self.is_unresponsive = True
        self.respond_by_s = inf
        self._ping()
        self.on_flow_changed()

    def _ping(self) -> None:
        self._pinged_s = time.monotonic()
        self._write(PING, b"")

    # --- output -------------------------------------------------------------------------------------------------------

    def write(self, kind: str, frame_id: int, payload: Any) -> None:
        """Send a frame at the end of this event-loop iteration."""
        if self.is_open:
            self._unsent.append((kind, frame_id, payload))
            if not self._is_flush_due:
                self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        self.write_now()
        if self._reader.buffer or self._input.size:
            self._read()

    def write_now(self) -> None:
        """Send the frames that have been written so far."""
        if self._unsent:
            frames, self._unsent = self._unsent, []
            self._write(self.encoding.opcode, self.encoding.encode(frames))

    def _write(self, opcode: int, payload: bytes) -> None:
        if not self._is_lost and not self._transport.is_closing():
            data = encode_message(opcode, payload)
            self._written_bytes += len(data)
            if len(data) <= WRITE_BYTES and not self.is_congested:
                self._transport.write(data)
            else:
                view = memoryview(data)
                self._backlog.extend(view[start : start + WRITE_BYTES] for start in range(0, len(data), WRITE_BYTES))
                self._backlog_bytes += len(data)
                self._write_backlog()
            if self.is_congested:
                self._reserve_output()

    def _write_backlog(self) -> None:
        while self._backlog and not (self._is_paused and self._holds_back) and not self._transport.is_closing():
            piece = self._backlog.popleft()
            self._backlog_bytes -= len(piece)
            self._transport.write(piece)

    def _reserve_output(self) -> None:
        self._output.resize(self._unsent_bytes(), force=True)

    def _unsent_bytes(self) -> int:
        return self._backlog_bytes + self._transport.get_write_buffer_size()

    def pause_writing(self) -> None:
        """The client is not keeping up."""
        self._is_paused = True
        if not self.is_congested:
            self.is_congested = True
            self._reserve_output()
            if self.is_open:
                self._set_timer(STALL_S, self._stall)

    def _stall(self) -> None:
        self.is_stalled = True
        self._check_progress(None)
        self.on_flow_changed()

    def _check_progress(self, sent_before: int | None) -> None:
        """Close the stream if the client has read nothing since the previous check."""
        sent = self._written_bytes - self._unsent_bytes()
        if sent_before is not None:
            if sent <= sent_before:
                detail = f"The client did not read for {self._unread_ms} ms."
                self.close(CloseCode.NOT_READING, violation(CloseCode.NOT_READING, detail).problem)
                return
            # The client cannot respond to a ping that is behind unsent output, so its reading counts as a response.
            self.heard_s = time.monotonic()
        self._set_timer(self._unread_ms / 1000, lambda: self._check_progress(sent))

    def resume_writing(self) -> None:
        """The client is reading again."""
        self._is_paused = False
        if self._backlog:
            self._loop.call_soon(self._catch_up)  # the transport may be in the middle of a write
        else:
            self._catch_up()

    def _catch_up(self) -> None:
        """Continue with the backlog, and end the congestion if the transport takes all of it."""
        self._write_backlog()
        if self._is_paused or self._backlog:
            return
        self.is_congested = False
        self._output.resize(0)
        if self.is_open:
            self._cancel_timer()
            self._schedule_flush()
            self.is_stalled = False
            self.on_flow_changed()

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self, code: CloseCode, problem: Problem | None = None) -> None:
        """Send the reason and the close frame. Further input is discarded for a while, so that they arrive."""
        if not self.is_open:
            return
        self._holds_back = False  # closing the transport sends only what it has been given
        if problem is not None:
            self.write("closing", 0, problem.document)
        self.write_now()
        self._write(CLOSE, code.to_bytes(2) + (b"" if problem is None else problem.slug.encode()))
        self._end(code)
        if not self._is_lost:
            self._set_reading(True)
            self._set_timer(CLOSE_DELAY_S, self._transport.abort)

    def close_if_expired(self, wall_s: float) -> bool:
        """Close the stream if its temporary key has expired, and return whether it has."""
        if self.expires_s > wall_s:
            return False
        self.close(CloseCode.UNAUTHORIZED, expired())
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """End the stream. Messages that only wait for a time slice are still handled: they may have the last acks."""
        self._is_lost = True
        self._cancel_timer()
        self._backlog.clear()
        self._backlog_bytes = 0
        self._output.resize(0)
        if self._deferred is None:
            self._end(CloseCode.CONNECTION_LOST)

    def _end(self, code: CloseCode) -> None:
        """Stop handling frames. The requests in flight finish, and keep their memory reserved until then."""
        if self.is_open:
            self.is_open = False
            self._reader = Reader(0)
            self._unsent.clear()
            self._input.resize(self._in_flight_bytes, force=True)
            self.on_closed(code)

    def _set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_later(delay_s, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
