"""Gives a retry the first response on the routes that read the state before they write.

A retry of such a request would read a later state, and so return another response, or be refused although its first
attempt took effect. The whole response is therefore stored in shard 0, under the request's idempotency key. It is not
sealed, so a route whose response has a secret must not be listed here.
"""

from __future__ import annotations

from contextlib import suppress
from functools import wraps

import msgspec
from aiohttp import web
from msgspec.structs import replace

from trimaran.api.access.audit import note_no_change
from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.submit import router_of
from trimaran.api.gateway.submitter import keyed_for
from trimaran.api.http.idempotency import read_request_key
from trimaran.api.http.problem import SERVER, refused
from trimaran.api.http.request import MSGPACK, SETTINGS, respond
from trimaran.api.openapi.route import DocumentedRoute
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.levels import STORED_RESPONSES_LEVEL
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.levels import FindIdempotencyKey, IdempotencyKeyFound
from trimaran.storage.operations.refusals import IDEMPOTENCY_MISMATCH, Refused
from trimaran.storage.operations.responses import StoredResponse, StoreResponse

_HANDLERS = {
    *("change_queue", "pause_queue", "resume_queue", "release_message", "cancel_workflow"),
    *("delete_topic", "delete_subscription", "delete_push_target"),
    *("edit_key", "revoke_key", "rotate_signing_key"),
}
_PIECE = -1
"""The response's `RequestKey.piece`, which no operation of a request has."""


def with_stored_response(route: DocumentedRoute) -> DocumentedRoute:
    """Return the route with a handler that stores and repeats its response, if the route needs that."""
    if route.handler.__name__ not in _HANDLERS:
        return route

    @wraps(route.handler)
    async def handle(request: web.Request) -> web.StreamResponse:
        key = await read_request_key(request)
        grant = request[GRANT]
        if key is None or grant.error is not None or router_of(request).level_for("") < STORED_RESPONSES_LEVEL:
            return await route.handler(request)
        keyed = keyed_for(grant, replace(key, piece=_PIECE), StoreResponse(None))
        if (stored := await _find(request, keyed)) is not None:
            note_no_change(request)
            return _repeated(request, stored)
        response = await route.handler(request)
        assert isinstance(response, web.Response)
        # The request has taken effect. If its response cannot be stored, a retry relies on the key of its operation.
        with suppress(ClusterError):
            store = keyed.with_inner(StoreResponse(_stored(response)))
            await router_of(request).submit_to(0, store, timeout_ms=request.config_dict[SETTINGS].request_timeout_ms)
        return response

    return replace(route, handler=handle)


async def _find(request: web.Request, keyed: Keyed) -> StoredResponse | None:
    """Return the response to an earlier attempt, if it is stored. Raises `Problem` and `ClusterError`."""
    router = router_of(request)
    timeout_ms = request.config_dict[SETTINGS].request_timeout_ms
    try:
        found = (await router.submit_to(0, FindIdempotencyKey(keyed.key), timeout_ms=timeout_ms)).outcome
    except ClusterError as error:
        raise ClusterError("not_done", error.detail) from None
    if not isinstance(found, IdempotencyKeyFound) or found.fingerprint is None:
        return None
    if found.fingerprint != keyed.fingerprint:
        raise refused(Refused(IDEMPOTENCY_MISMATCH))
    outcome = (await router.submit_to(0, keyed, timeout_ms=timeout_ms)).outcome
    return outcome if isinstance(outcome, StoredResponse) else None


def _stored(response: web.Response) -> StoredResponse:
    body = response.body or b""
    assert isinstance(body, bytes)
    is_json = bool(body) and response.content_type != MSGPACK
    return StoredResponse(response.status, msgspec.msgpack.encode(msgspec.json.decode(body)) if is_json else body)


def _repeated(request: web.Request, stored: StoredResponse) -> web.Response:
    if not stored.document:
        return web.Response(status=stored.status, headers={"Server": SERVER})
    return respond(request, msgspec.msgpack.decode(stored.document), stored.status)
