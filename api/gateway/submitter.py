"""The only path by which a client's operations reach the cluster, whichever protocol the client speaks.

Each operation passes the same steps in the same order: rights, rate quotas, restriction to the key's queues, the
idempotency key, the cluster, the end of a lease or the revocation of the key during a wait, and the memory budget for
the response. A protocol supplies its errors and the digests of its idempotency keys.
"""

import hashlib
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol, get_args

import msgspec
from aiohttp import web

from trimaran.api.access.audit import note_no_change, track
from trimaran.api.access.declarations import DECLARATIONS
from trimaran.api.access.key_cache import KEYS, UnknownKeysError
from trimaran.api.access.rights import AccessErrors, Grant
from trimaran.api.gateway.consumers import CONSUMERS
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.late_deliveries import LEASE_S_MIN, replace_if_expired
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES, Reservation, reserve_for_reply
from trimaran.api.http.request import SETTINGS
from trimaran.cluster.client.merging import Request, Waiter
from trimaran.cluster.client.old_idempotency_keys import Digests, choose_digests
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.shards.quota_copies import copy_version
from trimaran.cluster.network.wire import ClientProcess
from trimaran.storage.limits import WAIT_MS_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.authorities import Adopt
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import ClientOperation, Keyed, Operation, Outcome
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.responses import StoreResponse
from trimaran.storage.operations.schedules import PutSchedule
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Extend
from trimaran.storage.operations.topics import PutSubscription
from trimaran.storage.operations.waiting import wait_ms_of, with_wait
from trimaran.storage.records.authorities import Actor
from trimaran.storage.replaced import REPLACING
from trimaran.storage.rights import Need, Right

_KEY_NOT_STORED = (refusals.IDEMPOTENCY_WINDOW_FULL, refusals.IDEMPOTENCY_MISMATCH)
_NAME_FIELDS: dict[type, str] = {each: each.traits.scope.field for each in (Send, Publish, Receive, Ack)}
"""The frequent operations, each with the only field on which its rights depend."""
_WITH_ACTOR = frozenset(each for each in get_args(ClientOperation) if "actor" in each.__struct_fields__)


class IdempotencyKey(Protocol):
    """A protocol's idempotency key. A retry may reach a node of another release, so its digests never change."""

    @property
    def is_optional(self) -> bool:
        """Whether to submit without the key if too many keys are stored, or if another request has used it."""

    def digests(self, operation: Operation, owner: str) -> Digests:
        """Return the name under which the outcome is stored for `owner`, a `Grant.principal`, and the fingerprint."""

    def format_2_digests(self) -> Digests | None:
        """Return the digests that the release with store format 2 computed, or None if it had no such key."""


class Part(msgspec.Struct, gc=False):
    """A request that is one operation on the queue or topic `name`. A subclass adds what its response needs."""

    name: str
    operation: Send | Publish | Ack
    block: bytes = b""
    key: IdempotencyKey | None = None


class Submitter:
    """Submits operations for an authenticated client. It holds no reference to the request or its connection."""

    __slots__ = (
        "_allowed",
        "_app",
        "_authorized",
        "_consumers",
        "_errors",
        "_grant",
        "_keys",
        "_owner",
        "_principal",
        "_process",
        "_timeout_ms",
        "client",
    )

    def __init__(
        self, app: web.Application, grant: Grant, errors: AccessErrors, process: ClientProcess | None = None
    ) -> None:
        """If `process` is given, it is recorded as the holder of the leases that this submitter receives or extends."""
        self._process = process
        if process is not None:
            self._consumers = app[CONSUMERS]
        self._app = app
        self._grant = grant
        self._owner = grant.owner
        self._principal = grant.principal
        self._allowed: dict[type, str] = {}
        """The name for which each of `_NAME_FIELDS` was last allowed. A grant never changes."""
        self._authorized: tuple[object, Any] = None, None
        """The operation of the latest part, and its result from `authorize`. Most sends share one operation."""
        self._errors = errors
        self.client = app[CLIENT]
        self._keys = app[KEYS]
        self._timeout_ms = app[SETTINGS].request_timeout_ms

    def already_counted(self) -> Submitter:
        """Return a submitter for further operations of a request that has been counted for rate quotas."""
        if self._grant.throttle is None:
            return self
        return Submitter(self._app, self._grant.without_throttle(), self._errors, self._process)

    def require(self, need: Need) -> None:
        """Raise the protocol's error unless the client has this right. Call it before decoding a request's body."""
        if not self._grant.allows(need):
            raise self._errors.forbidden(self._grant, need)

    def may_submit(self, operation: Operation) -> bool:
        """Whether the client has all rights that an operation needs."""
        return self._grant.missing(operation) is None

    def authorize[O: Operation](self, operation: O, *, local: bool = False) -> O:
        """Check the client's rights and rate quotas, and return the operation restricted to the client's queues.

        `local` means that this node's own replica will respond. Raises the protocol's errors, and `ClusterError` if the
        client was authenticated with keys that may be out of date.
        """
        grant = self._grant
        if grant.error is not None and (not local or isinstance(grant.error, UnknownKeysError)):
            raise grant.error
        field = _NAME_FIELDS.get(type(operation))
        if field is None or self._allowed.get(type(operation)) != getattr(operation, field):
            if (need := grant.missing(operation)) is not None:
                raise self._errors.forbidden(grant, need)
            if field is not None:
                self._allowed[type(operation)] = getattr(operation, field)
        if grant.throttle is not None and (excess := grant.excess(operation)) is not None:
            raise self._errors.too_many(excess)
        return grant.bound(self._with_actor(operation) if type(operation) in _WITH_ACTOR else operation)

    def _with_actor[O: Operation](self, operation: O) -> O:
        """Name the key on whose rights the operation's resource will run."""
        client = self.client
        key = self._grant.key
        if key is None:
            return operation
        index = max(self._grant.access_index or 0, client.shard_0.access_index() or 0)
        actor = Actor(key.id, copy_version(client.recovery_count(0), index), key.grants)
        return msgspec.structs.replace(operation, actor=actor)

    async def _adopt(self, reservation: Reservation, put: Operation) -> None:
        """Let a resource that the client has only declared run on its key too, if the key has the rights for that."""
        if isinstance(put, PutSubscription):
            resource = f"subscription:{put.topic}:{put.name}"
            needs = put.required_rights()
        elif isinstance(put, PutSchedule):
            resource = f"schedule:{put.schedule}"
            needs = [put.right_to_send]
        else:
            return
        adopt = self._with_actor(Adopt(resource))
        if adopt.actor is not None and all(map(self._grant.allows, needs)):
            await self._execute(reservation, adopt, b"", None, None)

    def begin(self, part: Part, waiter: Waiter) -> Request | None:
        """Authorize a part and submit it (`ShardRouter.begin`). Raises the errors of `authorize`.

        The caller repeats a refused part with `submit`. None means that it must use `submit` at once: a rate quota
        would count the part twice, or its idempotency key may have a record of store format 2.
        """
        grant = self._grant
        key = part.key
        plain, operation = self._authorized
        if part.operation is not plain:
            if grant.throttle is not None and grant.is_rate_limited(part.name):
                return None
            operation = self.authorize(part.operation)
            self._authorized = part.operation, operation
        if key is not None:
            if self.client.shard_0.has_old_idempotency_keys:
                return None
            name, fingerprint = key.digests(operation, self._principal)
            operation = Keyed(name, fingerprint, operation, self._owner)
        if grant.key is not None:
            self._keys.uses.note(self._owner)
        return self.client.begin(operation, part.block, waiter, self._timeout_ms)

    def submit[OutcomeT: Outcome](
        self,
        reservation: Reservation,
        operation: Returns[OutcomeT],
        block: bytes,
        key: IdempotencyKey | None,
        as_error: Callable[[Refused], Exception] | None = None,
        audited: web.Request | None = None,
    ) -> Awaitable[Reply[OutcomeT | Refused]]:
        """Authorize and submit an operation. Raises the errors of `authorize`, and `Problem` if memory is short.

        as_error: a function that converts a `Refused` outcome to an exception, which is then raised. If `as_error` is
        None, a `Refused` outcome is returned like any other outcome.

        audited: the HTTP request in whose audit record to note whether the operation changed anything. None means that
        nothing is noted.
        """
        assert not block or operation.traits.message_count, "an operation with a block needs the trait message_count"
        if type(operation) in DECLARATIONS and (need := self._grant.missing(operation)) is not None:
            return self._declare(reservation, operation, need, as_error, audited)
        operation = self.authorize(operation)
        if (access_key := self._grant.key) is not None and access_key.temporary is not None:
            operation = _ending_by(operation, access_key.temporary.expires_s)
        if audited is None:
            return self._execute(reservation, operation, block, key, as_error)
        return self._execute_audited(reservation, operation, block, key, as_error, audited)

    async def _execute_audited(
        self,
        reservation: Reservation,
        operation: Operation,
        block: bytes,
        key: IdempotencyKey | None,
        as_error: Callable[[Refused], Exception] | None,
        audited: web.Request,
    ) -> Reply[Any]:
        """Like `_execute`, but also note in the request's audit record whether the operation changed anything.

        A `Refused` outcome is converted to an exception only after `track` has returned. If `track` saw the exception,
        it would assume that the refused operation might have changed something.
        """
        reply = await track(audited, operation, partial(self._execute, reservation, operation, block, key, None))
        if isinstance(reply.outcome, Refused) and as_error is not None:
            raise as_error(reply.outcome)
        return reply

    async def _declare(
        self,
        reservation: Reservation,
        put: Operation,
        missing: Need,
        as_error: Callable[[Refused], Exception] | None,
        audited: web.Request | None,
    ) -> Reply[Any]:
        """Handle a command that the access key may not run, because the key lacks the right `missing`.

        Such a command still succeeds if it would change nothing (`api.access.declarations`). In that case, return the
        outcome that the command would have, without running it. Otherwise raise the error for the missing right.
        """
        declaration = DECLARATIONS[type(put)]
        outcome = None
        sees_queue = not isinstance(put, PutSubscription) or self._grant.may(Right.LOOK, put.queue)
        if sees_queue and self._grant.missing(query := declaration.query(put)) is None:
            found = (await self.submit(reservation, query, b"", None)).outcome
            outcome = None if isinstance(found, Refused) else declaration.outcome(put, found)
        if outcome is None:
            raise self._grant.error or self._errors.forbidden(self._grant, missing)
        await self._adopt(reservation, put)
        if audited is not None:
            note_no_change(audited)
        if isinstance(outcome, Refused) and as_error is not None:
            raise as_error(outcome)
        return Reply(outcome, memoryview(b""))

    async def _execute(
        self,
        reservation: Reservation,
        plain: Operation,
        block: bytes,
        key: IdempotencyKey | None,
        as_error: Callable[[Refused], Exception] | None,
    ) -> Reply[Any]:
        grant = self._grant
        client = self.client
        operation = plain
        if key is not None:
            # The request that creates the first access key is anonymous, but its retry may use the new key. Without an
            # owner, both have the same digests.
            owner, principal = ("", "") if type(plain) is CreateAccessKey else (self._owner, self._principal)
            digests = key.digests(plain, principal)
            operation = _with_stable_token(plain, digests[0])
            if client.shard_0.has_old_idempotency_keys and (old := key.format_2_digests()) is not None:
                digests = await choose_digests(client, digests, old, self._timeout_ms)
            operation = Keyed(*digests, operation, owner)  # type: ignore[arg-type]  # only commands have keys
        # The key's use is recorded for each operation, because the hot path and streams skip authentication after their
        # first request.
        if grant.key is not None:
            self._keys.uses.note(grant.key.id)
        submitted_s = time.time()
        activity = None
        if self._process is not None:
            if type(plain) is Receive:
                activity = self._consumers[plain.queue, plain.consumer, self._process]
                activity.polled_s = submitted_s
            elif type(plain) is Extend:
                self._consumers.note_extension(plain, self._process)
        reply = await client.submit(operation, block, timeout_ms=self._timeout_ms)
        if type(plain) is Receive and time.time() - submitted_s > LEASE_S_MIN:
            reply = await replace_if_expired(client, operation, reply, submitted_s, self._timeout_ms)
        if activity is not None and type(received := reply.outcome) is Received and received.deliveries:
            activity.deliveries.append((received.token, (), 0, 0))
        if type(reply.outcome) is Refused:
            if key is not None and key.is_optional and reply.outcome.code in _KEY_NOT_STORED:
                return await self._execute(reservation, plain, block, None, as_error)
            if as_error is not None:
                raise as_error(reply.outcome)
        if grant.key is not None and await self._keys.withhold_if_revoked(grant, operation, reply.outcome):
            lost = self._keys.lost_right(grant, plain)
            ended = (self._keys.has_key(grant.key.id) and self._errors.expired) or self._errors.revoked
            raise self._errors.forbidden(*lost) if lost else ended()
        # The records that a command has replaced are not sent to the client, and the command has taken effect.
        if len(reply.block) > UNCOUNTED_BYTES and type(plain) not in REPLACING:
            reserve_for_reply(reservation, reply, client, operation)
        return reply


def _ending_by[O: Operation](operation: O, expires_s: int) -> O:
    """Shorten a long poll, so that it ends when its temporary key expires."""
    wait_ms = wait_ms_of(operation)
    left_ms = max(0, math.ceil((expires_s - time.time()) * 1000))
    if wait_ms < 0:  # the queue's default, which only the leader knows
        return operation if left_ms >= WAIT_MS_MAX else with_wait(operation, 0)
    return operation if wait_ms <= left_ms else with_wait(operation, left_ms)


def _with_stable_token(operation: Operation, name: bytes) -> Operation:
    """Derive a receive's lease token from the name of its idempotency key, so that a retry gets the same lease."""
    if not isinstance(operation, Receive):
        return operation
    digest = hashlib.blake2b(name, digest_size=8, person=b"lease-token").digest()
    return msgspec.structs.replace(operation, token=int.from_bytes(digest) >> 1 | 1)


def keyed_for(grant: Grant, key: IdempotencyKey, command: StoreResponse) -> Keyed:
    """Put a command that the gateway submits on its own authority under a client's idempotency key."""
    return Keyed(*key.digests(command, grant.principal), command, grant.owner)
