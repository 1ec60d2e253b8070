"""Starts the requests of one caller's streams. Small sends, publishes and acks need no task."""

import asyncio
import time
from typing import Any

from trimaran.api.gateway.submitter import Part
from trimaran.api.gateway.taskless import Taskless
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.native.messages import publish, send, settle
from trimaran.api.stream import frames
from trimaran.api.stream.callers import Caller
from trimaran.api.stream.channel import Channel
from trimaran.api.stream.requests import KINDS, read_options, respond

ACK_HOLD_S = 0.01
"""The longest that an ack without an id waits for a send, and the longest gap between sends that count as frequent."""


class _Frame:
    """A request of a stream. It implements `api.gateway.taskless.Member`."""

    __slots__ = (
        "_body",
        "_channel",
        "_id",
        "_is_first",
        "_name",
        "_options",
        "_type",
        "caller",
        "kind",
        "started_s",
        "submitter",
    )

    def __init__(self, caller: Caller, channel: Channel, frame: frames.Request, is_first: bool) -> None:
        self.caller = caller
        self._is_first = is_first
        self.submitter = caller.submitter
        self._channel = channel
        self._type = type(frame)
        self.kind = KINDS[self._type]
        self._id = frame.id
        self._name = frame.name
        self._options = frame.options
        # Copy the body, so that a slow request does not keep its whole WebSocket message in memory.
        self._body = bytes(frame.body)
        self.started_s = time.monotonic()

    def prepare(self) -> Part | None:
        if self.submitter is not self.caller.submitter or not self.caller.is_current():
            return None
        self.kind.check_name(self.caller, self._name)
        form = self._channel.encoding.form
        key = trace = None
        if self._options is not None:
            key, trace = read_options(self.kind, self._name, self._body, self._options)
        if self.caller.tracer is not None and (trace or self._is_first):  # it needs a span
            return None
        if self._type is frames.Ack:
            return None if key else settle.part_of(self._name, self._body, form)
        if self._type is frames.Publish:
            return publish.part_of(self._name, publish.parse_publish(self._body, form), trace or {}, key)
        return send.part_of(self._name, send.batch_of(send.parse_send(self._body, form))[0], trace, key)

    def run_in_task(self) -> None:
        work = respond(self.caller, self._channel, self._type, self._id, self._name, self._body, self._options)
        self.caller.start(work, eager_start=True)  # later frames must not overtake it

    def succeed(self, part: Part, outcome: Any) -> None:
        self.caller.meter.record_request(self.kind.route, self.kind.status, time.monotonic() - self.started_s)
        if self._id:
            document: object
            if self._type is frames.Send:
                document = send.SentOut(send.sent_messages(outcome))
            else:
                document = settle.acked(part, outcome) if type(part) is settle.AckPart else publish.published(outcome)
            self._channel.write("ok", self._id, document)
        self._channel.end_request(len(self._body))

    def fail(self, error: Exception) -> None:
        self._channel.write("error", self._id, self.caller.refuse(self.kind.route, error, self.started_s))
        self._channel.end_request(len(self._body))


class Requests:
    """The requests of one caller's streams.

    While sends are frequent, acks without an id wait for the next one, and share its log entry instead of delaying it.
    """

    def __init__(self, caller: Caller, taskless: Taskless) -> None:
        self.caller = caller
        self._taskless = taskless
        self._sent_s = -ACK_HOLD_S
        self._traced: set[type[frames.Request]] = set()
        self._held_acks: list[_Frame] = []
        self._hold: asyncio.Task[None] | None = None

    def start(self, channel: Channel, frame: frames.Request) -> None:
        """Start a request. With tracing, the first of each type in an event-loop iteration gets a span in any case."""
        is_first = self.caller.tracer is not None and type(frame) not in self._traced
        if is_first:
            self._traced.add(type(frame))
            asyncio.get_running_loop().call_soon(self._traced.discard, type(frame))
        request = _Frame(self.caller, channel, frame, is_first)
        size = len(frame.body)
        channel.begin_request(size)
        is_send = type(frame) is frames.Send or type(frame) is frames.Publish
        is_ack = type(frame) is frames.Ack
        if is_send:
            self._sent_s = request.started_s
        if self._hold is not None and (frame.id or not is_ack):
            self._hold.cancel()
            self._release_acks()
        if not (is_send or is_ack) or size > UNCOUNTED_BYTES or size > self.caller.request_bytes_max:
            request.run_in_task()
        elif is_ack and not frame.id and channel.may_hold_acks and request.started_s - self._sent_s < ACK_HOLD_S:
            if self._hold is None:
                self._hold = self.caller.start(self._release_acks_later())
            self._held_acks.append(request)
        else:
            self._taskless.add(request)

    async def _release_acks_later(self) -> None:
        await asyncio.sleep(ACK_HOLD_S)
        self._release_acks()

    def _release_acks(self) -> None:
        self._hold = None  # the traceback of a cancelled task refers to this object
        for request in self._held_acks:
            self._taskless.add(request)
        self._held_acks.clear()
