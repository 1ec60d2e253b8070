"""Cached routes for the native API's sends, receives and acks."""

from __future__ import annotations

from functools import partial
from typing import Any

from aiohttp import web

from trimaran.api.gateway.batcher import AckPart, Missed, SendPart
from trimaran.api.gateway.submit import submit_with, submitter_of
from trimaran.api.gateway.tracing import TRACEPARENT, X_RAY_HEADER, trace_of
from trimaran.api.hot_path.cached_route import CachedRoute, Content, Headers
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.idempotency import KeyScope, RequestKey
from trimaran.api.http.memory_budget import Reservation
from trimaran.api.http.meter import route_of
from trimaran.api.http.problem import to_problem
from trimaran.api.http.request import (
    JSON,
    MSGPACK,
    RESPONSE_HEADERS,
    encode,
    idempotency_key,
    media_type,
    parse,
    queue_name,
    response_type,
)
from trimaran.api.native.messages import receive, send, settle
from trimaran.storage.operations.send import Sent


class _Native(CachedRoute):
    def __init__(self, request: web.Request, prefixes: list[str]) -> None:
        super().__init__(request, prefixes)
        self._form = media_type(request)
        if self._form not in (JSON, MSGPACK) or any(name[:3].lower() == "ce-" for name in request.headers):
            raise ValueError("an event, or a request without a body")
        self._type = response_type(request)
        self.response_headers = RESPONSE_HEADERS[self._type]
        self.metric_label = route_of(request)
        self.reads_headers = any(name in request.headers for name in ("Idempotency-Key", TRACEPARENT, X_RAY_HEADER))
        self._queue = queue_name(request)
        self._submitter = submitter_of(request)
        self._scope = KeyScope(request)

    def _key(self, headers: Headers, body: bytes) -> RequestKey | None:
        return None if (key := idempotency_key(headers)) is None else self._scope.request_key(key, body)

    def refusal(self, error: Exception) -> web.Response:
        return to_problem(error, "POST").response()


class _Send(_Native):
    status = 201
    may_batch = True

    def part(self, values: list[str], body: bytes) -> SendPart | None:
        messages, _ = send.batch_of(send.parse_send(body, self._form))
        if self.reads_headers:
            headers = self.headers(values)
            return send.part_of(self._queue, messages, trace_of(headers), self._key(headers, body))
        return send.part_of(self._queue, messages)

    def content(self, part: SendPart, result: Sent) -> Content:
        return encode(send.SentOut(send.sent_messages(result)), self._type)

    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        headers = self.headers(values)
        messages = send.batch_of(send.parse_send(body, self._form))

        def submit(*arguments: Any, **options: Any) -> Any:  # as in the route, the key is checked after the messages
            return submit_with(self._submitter, reservation, self._key(headers, body), *arguments, **options)

        return encode(await send.send(submit, self._queue, *messages, trace_of(headers)), self._type)


class _Receive(_Native):
    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        params = parse(body, receive.ReceiveIn, self._form)
        operation = receive.receive_of(self._queue, params, self._form)
        caller = self._submitter, self._key(self.headers(values), body), self.app[DRAIN]
        return encode(
            await receive.receive(*caller, operation, params, reservation, raw=self._type == MSGPACK), self._type
        )


class _Ack(_Native):
    may_batch = True

    def part(self, values: list[str], body: bytes) -> AckPart | None:
        return None if "Idempotency-Key" in self.headers(values) else settle.part_of(self._queue, body, self._form)

    def content(self, part: AckPart, result: dict[str, Missed]) -> Content:
        return encode(settle.acked(part, result), self._type)

    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        params = parse(body, settle.AckIn, self._form)
        submit = partial(submit_with, self._submitter, reservation, self._key(self.headers(values), body))
        return encode(await settle.ack(submit, self._queue, params, self.client), self._type)


KINDS: dict[object, type[_Send | _Receive | _Ack]] = {
    send.send_messages: _Send,
    receive.receive_messages: _Receive,
    settle.ack_messages: _Ack,
}
"""Maps each aiohttp handler that can be bypassed to the subclass of `CachedRoute` that serves its requests instead."""
