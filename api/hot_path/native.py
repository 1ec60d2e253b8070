"""Cached routes for the native API's sends, publishes, receives, acks, nacks and extensions."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from aiohttp import web

from trimaran.api.gateway.submit import Submit, submit_with
from trimaran.api.gateway.submitter import Part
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
from trimaran.api.native.messages import publish, receive, send, settle
from trimaran.cluster.client.router import ShardRouter
from trimaran.storage.operations.publish import Published
from trimaran.storage.operations.send import Sent
from trimaran.storage.operations.settle import Settled


class _Native(CachedRoute):
    resource = "queue"

    def __init__(self, request: web.Request, prefixes: list[str]) -> None:
        super().__init__(request, prefixes)
        self._form = media_type(request)
        if self._form not in (JSON, MSGPACK) or any(name[:3].lower() == "ce-" for name in request.headers):
            raise ValueError("an event, or a request without a body")
        self._type = response_type(request)
        self.response_headers = RESPONSE_HEADERS[self._type]
        self.metric_label = route_of(request)
        self.reads_headers = any(name in request.headers for name in ("Idempotency-Key", TRACEPARENT, X_RAY_HEADER))
        self._name = queue_name(request, self.resource)
        self._scope = KeyScope(request)
        self._drain = request.app[DRAIN]

    def _key(self, headers: Headers, body: bytes) -> RequestKey | None:
        return None if (key := idempotency_key(headers)) is None else self._scope.request_key(key, body)

    def _submit_later(self, headers: Headers, body: bytes, reservation: Reservation) -> Submit:
        """Return a `Submit` that checks the idempotency key when it is called: after the messages, as routes do."""

        def submit(*arguments: Any, **options: Any) -> Any:
            return submit_with(self.submitter, reservation, self._key(headers, body), *arguments, **options)

        return submit

    def refusal(self, error: Exception) -> web.Response:
        return to_problem(error, "POST").response()


class _Send(_Native):
    status = 201
    has_parts = True

    def part(self, values: list[str], body: bytes) -> Part | None:
        messages, _ = send.batch_of(send.parse_send(body, self._form))
        if self.reads_headers:
            headers = self.headers(values)
            return send.part_of(self._name, messages, trace_of(headers), self._key(headers, body))
        return send.part_of(self._name, messages)

    def content(self, part: Part, outcome: Sent) -> Content:
        return encode(send.SentOut(send.sent_messages(outcome)), self._type)

    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        headers = self.headers(values)
        messages = send.batch_of(send.parse_send(body, self._form))
        submit = self._submit_later(headers, body, reservation)
        return encode(await send.send(submit, self._name, *messages, trace_of(headers)), self._type)


class _Publish(_Native):
    resource = "topic"
    status = 201
    has_parts = True

    def part(self, values: list[str], body: bytes) -> Part | None:
        params = publish.parse_publish(body, self._form)
        if self.reads_headers:
            headers = self.headers(values)
            return publish.part_of(self._name, params, trace_of(headers), self._key(headers, body))
        return publish.part_of(self._name, params, {}, None)

    def content(self, part: Part, outcome: Published) -> Content:
        return encode(publish.published(outcome), self._type)

    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        headers = self.headers(values)
        params = publish.parse_publish(body, self._form)
        submit = self._submit_later(headers, body, reservation)
        return encode(await publish.publish(submit, self._name, params, trace_of(headers)), self._type)


class _Receive(_Native):
    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        params = parse(body, receive.ReceiveIn, self._form)
        operation = receive.receive_of(self._name, params, self._form)
        caller = self.submitter, self._key(self.headers(values), body) if self.reads_headers else None, self._drain
        return encode(
            await receive.receive(*caller, operation, params, reservation, raw=self._type == MSGPACK), self._type
        )


class _Settle(_Native):
    params: type[settle.AckIn | settle.NackIn | settle.ExtendIn]
    run: Callable[[Submit, str, Any, ShardRouter], Awaitable[settle.ResultsOut]]

    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        params = parse(body, self.params, self._form)
        submit = partial(submit_with, self.submitter, reservation, self._key(self.headers(values), body))
        return encode(await self.run(submit, self._name, params, self.client), self._type)


class _Nack(_Settle):
    params = settle.NackIn
    run = staticmethod(settle.nack)


class _Extend(_Settle):
    params = settle.ExtendIn
    run = staticmethod(settle.extend)


class _Ack(_Settle):
    params = settle.AckIn
    run = staticmethod(settle.ack)
    has_parts = True

    def part(self, values: list[str], body: bytes) -> settle.AckPart | None:
        is_keyed = self.reads_headers and "Idempotency-Key" in self.headers(values)
        return None if is_keyed else settle.part_of(self._name, body, self._form)

    def content(self, part: settle.AckPart, outcome: Settled) -> Content:
        return encode(settle.acked(part, outcome), self._type)


KINDS: dict[object, type[_Send | _Publish | _Receive | _Nack | _Extend | _Ack]] = {
    send.send_messages: _Send,
    publish.publish_messages: _Publish,
    receive.receive_messages: _Receive,
    settle.ack_messages: _Ack,
    settle.nack_messages: _Nack,
    settle.extend_leases: _Extend,
}
"""Maps each aiohttp handler that can be bypassed to the subclass of `CachedRoute` that serves its requests instead."""
