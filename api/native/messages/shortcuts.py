"""Shortcuts for sends, receives and acks (`api.http.hot_path`).

A shortcut only caches the meaning of a request head. The body goes to the same functions that the route's handler
calls.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any

from aiohttp import web
from multidict import CIMultiDict, CIMultiDictProxy

from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.context import CLIENT
from trimaran.api.gateway.submit import Submit, submit_with, submitter_of
from trimaran.api.gateway.submitter import Submitter
from trimaran.api.gateway.tracing import TRACEPARENT
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.hot_path import Batching
from trimaran.api.http.idempotency import KeyScope
from trimaran.api.http.memory_budget import Reservation
from trimaran.api.http.meter import route_of
from trimaran.api.http.request import JSON, MSGPACK, media_type, parse, queue_name, response_type
from trimaran.api.native.messages import receive, send, settle

_NO_HEADERS = CIMultiDictProxy(CIMultiDict[str]())
_PER_REQUEST_HEADERS = (TRACEPARENT, "ce-specversion")
"""Headers whose values are specific to one request, and so prevent a shortcut."""


class _Shortcut:
    status = 200
    batching: Batching | None = None

    def __init__(self, request: web.Request) -> None:
        # Drop the headers: a response does not need them, and a hundred short ones would take 25 KiB.
        self.message = request._message._replace(headers=_NO_HEADERS, raw_headers=())
        self.route = route_of(request)
        self.media_type = response_type(request)
        self._queue = queue_name(request)
        self._form = media_type(request)
        self._submitter = submitter_of(request)
        self._client = request.app[CLIENT]
        self._drain = request.app[DRAIN]
        self._scope = KeyScope(request)
        self._access_index = request[GRANT].access_index
        self.account = request[GRANT].owner

    def is_current(self) -> bool:
        return self._client.shard_0.access_index() == self._access_index

    def _submit(self, key: str, body: bytes, reservation: Reservation) -> Submit:
        return partial(submit_with, self._submitter, reservation, self._scope.request_key(key, body) if key else None)


class _Send(_Shortcut):
    status = 201

    def __init__(self, request: web.Request) -> None:
        super().__init__(request)
        # Sends are not batched under a rate quota, which must count each request.
        if request[GRANT].throttle is None:
            self.batching = _SendBatching(self._submitter, self._queue, self._form)

    def serve(self, key: str, body: bytes, reservation: Reservation) -> Awaitable[object]:
        params = send.parse_send(body, self._form)
        return send.send(self._submit(key, body, reservation), self._queue, *send.batch_of(params))


class _SendBatching:
    def __init__(self, submitter: Submitter, queue: str, form: str) -> None:
        self._submitter = submitter
        self._queue = queue
        self._form = form

    def items(self, body: bytes) -> Sequence[Any] | None:
        return send.plain_messages(body, self._form)

    async def execute(self, items: list[Any], reservation: Reservation) -> list[Any]:
        submit = partial(submit_with, self._submitter, reservation, None)
        return (await send.send(submit, self._queue, items, "$")).messages

    def document(self, results: list[Any]) -> object:
        return send.SentOut(results)


class _Receive(_Shortcut):
    def serve(self, key: str, body: bytes, reservation: Reservation) -> Awaitable[object]:
        params = parse(body, receive.ReceiveIn, self._form)
        operation = receive.receive_of(self._queue, params, self._form)
        keyed = self._scope.request_key(key, body) if key else None
        raw = self.media_type == MSGPACK
        return receive.receive(self._submitter, keyed, self._drain, operation, params, reservation, raw=raw)


class _Ack(_Shortcut):
    def serve(self, key: str, body: bytes, reservation: Reservation) -> Awaitable[object]:
        params = parse(body, settle.AckIn, self._form)
        return settle.ack(self._submit(key, body, reservation), self._queue, params, self._client)


_KINDS: dict[object, type[_Send | _Receive | _Ack]] = {
    send.send_messages: _Send,
    receive.receive_messages: _Receive,
    settle.ack_messages: _Ack,
}


def shortcut_for(request: web.Request) -> _Send | _Receive | _Ack | None:
    """Return a shortcut for a served request, or None if its head cannot be reused with other bodies."""
    kind = _KINDS.get(request.match_info.handler)
    if kind is None or GRANT not in request or request[GRANT].access_index is None:
        return None
    if any(name in request.headers for name in _PER_REQUEST_HEADERS) or media_type(request) not in (JSON, MSGPACK):
        return None
    return kind(request)
