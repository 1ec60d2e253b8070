"""The native API's only path to the cluster. It checks permissions, and turns refusals into HTTP problems."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import msgspec
from aiohttp import web

from trimaran.api.access.audit import CHANGE, with_details
from trimaran.api.access.authentication import GRANT, authorize, authorize_grant, revoked
from trimaran.api.access.key_cache import KEYS
from trimaran.api.access.rights import Grant
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Reservation, reservation_of, reserve_for_reply
from trimaran.api.http.problem import Problem, refused
from trimaran.api.http.request import (
    APPLIED_INDEX,
    SETTINGS,
    STALENESS_MS,
    KeyScope,
    choice,
    idempotency,
    idempotency_key,
)
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.old_idempotency_keys import Digests, choose_digests
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.network.wire import LocalReadResponse
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Keyed, Operation, OutcomeT, is_query
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused

CLIENT = web.AppKey("client", ClusterClient)
ENVELOPE_BYTES = 1024
"""Bytes reserved for the parts of an operation other than its block: names, digests and headers."""
RequestKey = tuple[KeyScope, str, bytes]
"""A request's Idempotency-Key: its scope, the key, and the request body."""


class Submit(Protocol):
    """`submit`, bound to one request."""

    def __call__(
        self,
        operation: Returns[OutcomeT],
        block: bytes = b"",
        *,
        piece: int = 0,
        is_counted: bool = False,
        as_problem: Callable[[Refused], Problem] = refused,
    ) -> Awaitable[Reply[OutcomeT]]:
        """Submit an operation to the cluster."""


class Submitter:
    """Submits operations for an authenticated client. It holds no reference to the request or its connection."""

    __slots__ = ("_app", "_grant", "_keys", "_timeout_ms", "client")

    def __init__(self, app: web.Application, grant: Grant) -> None:
        self._app, self._grant = app, grant
        self.client, self._keys, self._timeout_ms = app[CLIENT], app[KEYS], app[SETTINGS].request_timeout_ms

    def already_counted(self) -> Submitter:
        """Return a submitter for further operations of a request that has been counted for rate quotas."""
        return self if self._grant.throttle is None else Submitter(self._app, _counted(self._grant))

    def submit(
        self,
        reservation: Reservation,
        keyed: RequestKey | None,
        operation: Returns[OutcomeT],
        block: bytes = b"",
        *,
        piece: int = 0,
        is_counted: bool = False,
        as_problem: Callable[[Refused], Problem] = refused,
    ) -> Awaitable[Reply[OutcomeT]]:
        """Like `submit`, for any request from this client. `keyed` is None without an Idempotency-Key."""
        operation = authorize_grant(_counted(self._grant) if is_counted else self._grant, operation)
        old = None
        if keyed is not None:
            (scope, key, body), owner = keyed, self._grant.owner
            fingerprint = scope.fingerprint(body)
            operation = _keyed(operation, scope.name(_key_of(key, piece), owner), fingerprint, owner)
            if self.client.has_old_idempotency_keys and not piece:
                old = scope.name(key, ""), fingerprint
        return self.execute(reservation, operation, block, as_problem, old)

    async def execute(
        self,
        reservation: Reservation,
        operation: Returns[OutcomeT],
        block: bytes,
        as_problem: Callable[[Refused], Problem],
        old: Digests | None = None,
    ) -> Reply[OutcomeT]:
        """Submit an operation that has passed the permission checks. Raises the same errors as `submit`.

        `old` has the digests that its Idempotency-Key had before a store migration, while such records may exist.
        """
        if old is not None and isinstance(operation, Keyed):
            new = operation.key, operation.fingerprint
            name, fingerprint = await choose_digests(self.client, new, old, self._timeout_ms)
            operation = msgspec.structs.replace(operation, key=name, fingerprint=fingerprint)
        if self._grant.key is not None:  # later requests on a connection may skip authentication
            self._keys.uses.note(self._grant.key.id)
        reply = await self.client.submit(operation, block, timeout_ms=self._timeout_ms)
        if type(reply.outcome) is Refused:
            raise as_problem(reply.outcome)
        if self._grant.key is not None and await self._keys.withhold_if_revoked(self._grant, operation, reply.outcome):
            raise revoked()
        if len(reply.block) > UNCOUNTED_BYTES:
            reserve_for_reply(reservation, reply, self.client, operation)
        return reply  # type: ignore[return-value]  # not a refusal: see above


async def submit(
    request: web.Request,
    operation: Returns[OutcomeT],
    block: bytes = b"",
    *,
    keyed: bool = True,
    piece: int = 0,
    is_counted: bool = False,
    as_problem: Callable[[Refused], Problem] = refused,
) -> Reply[OutcomeT]:
    """Submit an operation to the cluster. Raises `Problem` for a refusal, and `ClusterError`.

    keyed: whether the request's Idempotency-Key, if any, applies to this operation.
    piece: the operation's index, if the request is split into several. Each is deduplicated separately.
    is_counted: whether an earlier operation of the request has been counted for rate quotas.
    as_problem: converts a refusal to a problem.
    """
    if is_counted:
        request[GRANT] = _counted(request[GRANT])
    operation = authorize(request, operation)
    key = idempotency_key(request) if keyed and not is_query(operation) else None
    old = None
    if key is not None:
        owner = request[GRANT].owner
        if isinstance(operation, CreateAccessKey):  # the request for the first key may be retried using that very key
            owner = ""
        key_digest, fingerprint = await idempotency(request, _key_of(key, piece), owner)
        operation = _keyed(operation, key_digest, fingerprint, owner)
        if request.config_dict[CLIENT].has_old_idempotency_keys and not piece:
            old = KeyScope(request).name(key, ""), fingerprint
    if len(block) > INLINE_BYTES:
        await asyncio.sleep(0)  # yield between building a large block and copying it into the frame
    if CHANGE in request and not is_query(operation):
        submitter = Submitter(request.app, request[GRANT])
        execute = partial(submitter.execute, reservation_of(request), operation, block, as_problem, old)
        return await with_details(request, operation, execute)
    return await Submitter(request.app, request[GRANT]).execute(
        reservation_of(request), operation, block, as_problem, old
    )


def _counted(grant: Grant) -> Grant:
    """Return the grant for a request's later operations. The request has already been counted for rate quotas."""
    return grant._replace(throttle=None)


def _key_of(key: str, piece: int) -> str:
    return f"{key}\n{piece}" if piece else key


def _keyed(operation: Operation, key_digest: bytes, fingerprint: bytes, owner: str) -> Keyed:
    if isinstance(operation, Receive):  # a client that is shutting down retries without a wait, to collect its leases
        fingerprint = _receive_fingerprint(operation)
    return Keyed(key_digest, fingerprint, with_stable_token(operation, key_digest), owner)  # type: ignore[arg-type]


def _receive_fingerprint(receive: Receive) -> bytes:
    """Digest a receive without its wait, its token, and the limits that older releases lack.

    A retry may reach a node of another release, so these bytes never change: they are the encoding of `Receive` at
    level 7. Append a later field only where it differs from its default.
    """
    fields = (
        *(5, receive.queue, receive.messages_max, receive.lease_ms, 0, 0, receive.consumer),
        *(receive.filter, receive.filter_on, receive.filter_index, receive.owner, receive.others),
    )
    return hashlib.blake2b(msgspec.msgpack.encode(fields), digest_size=16).digest()


async def query(
    request: web.Request, operation: Returns[OutcomeT], *, as_problem: Callable[[Refused], Problem] = refused
) -> tuple[Reply[OutcomeT], dict[str, str]]:
    """Run a query, and return the reply and the response headers, which report staleness for ?consistency=local.

    Raises `ClusterError`, and for a refusal the `Problem` that `as_problem` returns.
    """
    if choice(request, "consistency", "linearizable", "local") == "linearizable":
        return await submit(request, operation, as_problem=as_problem), {}
    response = await read_local(request, operation)
    staleness = "unknown" if response.staleness_ms is None else str(response.staleness_ms)
    headers = {APPLIED_INDEX: str(response.applied_index), STALENESS_MS: staleness}
    if isinstance(response.outcome, Refused):
        problem = as_problem(response.outcome)
        problem.headers = headers
        raise problem
    reply = Reply(response.outcome, memoryview(response.block))
    reserve_for_reply(reservation_of(request), reply)
    return reply, headers


def router_of(request: web.Request) -> ShardRouter:
    """Return the gateway's router."""
    client = request.config_dict[CLIENT]
    assert isinstance(client, ShardRouter)
    return client


async def read_local(
    request: web.Request, operation: Returns[OutcomeT], timeout_ms: int | None = None
) -> LocalReadResponse[OutcomeT | Refused]:
    """Run a query on this node's replica, which may be stale. Raises `Problem` and `ClusterError`."""
    return await continue_local_read(request, authorize(request, operation, local=True), timeout_ms)


async def continue_local_read(
    request: web.Request, operation: Returns[OutcomeT], timeout_ms: int | None = None
) -> LocalReadResponse[OutcomeT | Refused]:
    """Run a further local query for a request that is already authorised and counted. Raises `ClusterError`.

    The caller must have restricted the operation with `Grant.bound`.
    """
    app = request.config_dict
    return await app[CLIENT].read_local(operation, timeout_ms=timeout_ms or app[SETTINGS].request_timeout_ms)


def with_stable_token(operation: Operation, key: bytes) -> Operation:
    """Derive a receive's lease token from its Idempotency-Key, so that a retry gets the same lease."""
    if not isinstance(operation, Receive):
        return operation
    digest = hashlib.blake2b(key, digest_size=8, person=b"lease-token").digest()
    return msgspec.structs.replace(operation, token=int.from_bytes(digest) >> 1 | 1)
