"""Combines the plain sends, or the plain acks, that one caller's streams make to one queue in one event-loop iteration.

A batch is one request with one task, which costs a frame much less than a request of its own. The acks of a pooled
receive also collapse into few claims. A refused batch has had no effect, and one frame may be the cause, so its frames
then run alone.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, ClassVar

from trimaran.api.gateway.submit import Submit, submit_with
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import parse
from trimaran.api.native.messages import send, settle
from trimaran.api.stream import frames
from trimaran.api.stream.callers import Caller
from trimaran.api.stream.channel import Channel
from trimaran.api.stream.requests import KINDS, respond
from trimaran.cluster.client.merging import MERGED_MESSAGES_MAX
from trimaran.cluster.runtime.time_slices import time_slice

ACK_HOLD_S = 0.01
"""The longest that an ack without an id waits for a send, and the longest gap between sends that count as frequent."""
_Part = tuple[Channel, int, bytes]
"""A frame in a batch: its channel, its id and its body."""


class Batch(ABC):
    """The frames of one request. It accepts more until its task starts."""

    frame_type: ClassVar[type[frames.Request]]

    def __init__(self, batcher: Batcher, queue: str) -> None:
        self._batcher = batcher
        self._caller = batcher.caller
        self.queue = queue
        self._started_s = time.monotonic()
        self.parts: list[_Part] = []
        self.size = 0
        self._caller.start(self._run())

    @abstractmethod
    def _items(self, body: bytes, form: str) -> Sequence[Any] | None:
        """Return a frame's messages or receipts, or None if it must run alone. Raises `Problem`."""

    @abstractmethod
    async def _execute(self, submit: Submit, items: list[Any]) -> list[Any]:
        """Make the request, and return a result for each item."""

    @abstractmethod
    def _response(self, results: list[Any]) -> object:
        """Return the response to a frame with these results."""

    async def _run(self) -> None:
        caller = self._caller
        kind = KINDS[self.frame_type]
        if self.frame_type is frames.Ack and all(channel.may_hold_acks and not id_ for channel, id_, _ in self.parts):
            await self._batcher.hold_acks()
        self._batcher.close(self)
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        try:
            kind.check_name(caller, self.queue)
        except Problem:  # each frame gets its own error, and no body is decoded
            self._run_alone(self.parts)
            return
        items: list[Any] = []
        combined = list(self._combine(items))
        try:
            if not caller.is_current():
                await caller.refresh()
            if not items or caller.grant.throttle is not None:  # a quota counts each frame
                self._run_alone([part for part, _ in combined])
                return
            submit = partial(submit_with, caller.submitter, caller.reservation, None)
            results = await caller.traced(kind.route, self._execute(submit, items))
        except Exception as error:
            if isinstance(error, Problem) and error.status != 401:
                self._run_alone([part for part, _ in combined])
                return
            for (channel, frame_id, body), _ in combined:
                channel.write("error", frame_id, caller.refuse(kind.route, error, self._started_s))
                channel.end_request(len(body))
        else:
            caller.meter.record_request(kind.route, kind.status, time.monotonic() - self._started_s, len(combined))
            for (channel, frame_id, body), own in combined:
                if frame_id:
                    channel.write("ok", frame_id, self._response(results[own]))
                channel.end_request(len(body))

    def _combine(self, items: list[Any]) -> Iterator[tuple[_Part, slice]]:
        """Collect the frames' items, and yield each frame with the place of its own. Start the other frames alone."""
        for part in self.parts:
            try:
                own = self._items(part[2], part[0].encoding.form)
            except Exception:  # the frame fails again when it runs alone, and its error is reported then
                own = None
            if own is None or len(items) + len(own) > MERGED_MESSAGES_MAX:
                self._run_alone([part])
            else:
                items += own
                yield part, slice(len(items) - len(own), len(items))

    def _run_alone(self, parts: list[_Part]) -> None:
        for channel, frame_id, body in parts:
            self._caller.start(respond(self._caller, channel, self.frame_type, frame_id, self.queue, body))


class _Sends(Batch):
    frame_type = frames.Send

    def _items(self, body: bytes, form: str) -> Sequence[Any] | None:
        return send.plain_messages(body, form)

    async def _execute(self, submit: Submit, items: list[Any]) -> list[Any]:
        return (await send.send(submit, self.queue, items, "$")).messages

    def _response(self, results: list[Any]) -> object:
        return send.SentOut(results)


class _Acks(Batch):
    frame_type = frames.Ack

    def _items(self, body: bytes, form: str) -> Sequence[Any] | None:
        params = parse(body, settle.AckIn, form)
        return None if params.notes else params.receipts

    async def _execute(self, submit: Submit, items: list[Any]) -> list[Any]:
        params = settle.AckIn(sorted(items))  # consecutive messages of one lease become one claim
        acked = await settle.ack(submit, self.queue, params, self._caller.client)
        results = {each.receipt: each for each in acked.results}
        return [results[receipt] for receipt in items]

    def _response(self, results: list[Any]) -> object:
        return settle.ResultsOut(results)


_BATCHES: dict[type[frames.Request], type[Batch]] = {frames.Send: _Sends, frames.Ack: _Acks}


class Batcher:
    """Starts the requests of one caller's streams, and has the batches that still accept frames."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self._open: dict[tuple[type[frames.Request], str], Batch] = {}
        self._sent_s = -ACK_HOLD_S
        self._held_acks: asyncio.Future[None] | None = None
        self._hold_timer: asyncio.TimerHandle

    def start_request(self, channel: Channel, frame: frames.Request) -> None:
        """Start a request, in a batch if possible. Its task writes the response."""
        caller = self.caller
        # Copy the body, so that a slow request does not keep its whole WebSocket message in memory.
        body = bytes(frame.body)
        frame_type = type(frame)
        size = len(body)
        channel.begin_request(size)
        if frame_type is not frames.Ack or frame.id:
            self._release_acks(is_send=frame_type is frames.Send)
        is_plain = frame.options is None and size <= UNCOUNTED_BYTES and size <= caller.request_bytes_max
        if not is_plain or frame_type not in _BATCHES or caller.grant.throttle is not None:
            caller.start(respond(caller, channel, frame_type, frame.id, frame.name, body, frame.options))
            return
        batch = self._open.get((frame_type, frame.name))
        if batch is None or len(batch.parts) >= MERGED_MESSAGES_MAX or batch.size + size > INLINE_BYTES:
            batch = self._open[frame_type, frame.name] = _BATCHES[frame_type](self, frame.name)
        batch.parts.append((channel, frame.id, body))
        batch.size += size

    def close(self, batch: Batch) -> None:
        """Add no more frames to a batch, because its request is about to start."""
        if self._open.get((batch.frame_type, batch.queue)) is batch:
            del self._open[batch.frame_type, batch.queue]

    async def hold_acks(self) -> None:
        """While sends are frequent, wait for the next one. Acks then share its log entry instead of delaying it."""
        if time.monotonic() - self._sent_s < ACK_HOLD_S:
            if self._held_acks is None:
                loop = asyncio.get_running_loop()
                self._held_acks = loop.create_future()
                self._hold_timer = loop.call_later(ACK_HOLD_S, self._release_acks)
            await self._held_acks

    def _release_acks(self, *, is_send: bool = False) -> None:
        """Let the held acks go, with the request that is about to start."""
        if is_send:
            self._sent_s = time.monotonic()
        if self._held_acks is not None:
            self._hold_timer.cancel()
            self._held_acks.set_result(None)
            self._held_acks = None
