"""Who may come in: every request of the native API, before it is read, and what both APIs share of that.

As long as there is no access key, programs on this machine are let in as they are, and nobody else. As soon as there is
one, every request must come with one: by HTTP Basic, or signed as AWS's clients sign (`api.access.sigv4`).
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import contextlib
import hmac
import ipaddress
import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import lru_cache
from typing import NamedTuple, TypeVar

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware
from multidict import istr

from trimaran.api.access import sigv4
from trimaran.api.access.audit import AUDIT, CHANGE, Change
from trimaran.api.access.foreign_pages import first, refuse_foreign
from trimaran.api.access.request_rates import Excess, Throttle
from trimaran.api.access.rights import CHANGING, NAMED, TOLD_BY_THE_NODE, AccessKey, Grant, Need, Right
from trimaran.api.access.sealing import SealError, SealFile
from trimaran.api.access.sign_ins import SIGN_INS
from trimaran.api.access.sigv4 import HttpRequest, SignatureError
from trimaran.api.http.memory_budget import hold_of
from trimaran.api.http.meter import ABANDONED
from trimaran.api.http.problem import Problem
from trimaran.api.http.public_url import PUBLIC_URL
from trimaran.api.http.request import READ_METHODS, SETTINGS, read_bytes
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage import records
from trimaran.storage.operations.access_keys import AccessKeyList, ListAccessKeys
from trimaran.storage.operations.entry import Keyed, Operation, Outcome
from trimaran.storage.operations.messages import AwaitCompletion
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused

SERVICE = "trimaran"
"""The service that requests of the native API are signed for."""
ASK_AGAIN_S = 0.2
"""Who names a key that is not known waits until the cluster is asked, which is no more often than so: the key may have
been made a moment ago, but anybody may name one."""
_PROXIED = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP")
_BROWSED = tuple(istr(name) for name in ("Origin", "Sec-Fetch-Site"))
_FORWARDED = tuple(istr(name) for name in _PROXIED)
_NOT_ITSELF = (*_FORWARDED, *_BROWSED)
_TOLD = TOLD_BY_THE_NODE | {Right.LOOK}
"""Rights to see what no foreign page is shown, though it may lead there."""
_log = structlog.get_logger()
_O = TypeVar("_O", bound=Operation)


# --- the keys ---------------------------------------------------------------------------------------------------------


class Known(NamedTuple):
    """The keys as of the log entry that last changed them. `error`: why there may have been a later one. `throttle`
    counts requests, if quotas limit any."""

    keys: Mapping[str, records.AccessKey]
    changed_index: int
    error: ClusterError | None = None
    throttle: Throttle | None = None


NONE = Known({}, 0)


class KeyRing:
    """The cluster's access keys, as this gateway knows them.

    The leader reports which log entry last changed them, with every change at once: a copy of that entry or a later one
    is used, any other is fetched anew before it decides anything. Without a leader they are asked for each time.
    """

    def __init__(self, client: ClusterClient, seal: SealFile, timeout_ms: int) -> None:
        self._client, self.seal_file, self._timeout_ms = client, seal, timeout_ms
        self._known = NONE
        self._fetching: asyncio.Task[None] | None = None
        self._asked_again_s = -ASK_AGAIN_S
        self._asking_again: asyncio.Task[None] | None = None
        self._opened: dict[bytes, AccessKey] = {}

    async def known(self, *, here: bool = False) -> Known:
        """All keys. `here`: for what this node answers by itself, for which its own replica may have to do.

        Raises `ClusterError`.
        """
        changed_index = self._client.access_index()
        if changed_index == 0:
            return NONE
        if changed_index is not None and changed_index <= self._known.changed_index:
            return self._known
        if here and changed_index is None:
            return await self._look(ClusterError("not_done", "no leader is known"))
        try:
            await self._fetch()
            while self._known.changed_index < (self._client.access_index() or 0):
                await self._fetch()
        except ClusterError as error:
            if not here:
                raise
            return await self._look(error)
        return self._known

    async def withhold(self, grant: Grant, operation: Operation, outcome: Outcome) -> bool:
        """Withhold the answer to a request whose key was revoked while it waited, and give back what a receive has got.
        Returns whether that was so."""
        asked = operation.operation if isinstance(operation, Keyed) else operation
        if grant.key is None or not isinstance(asked, Receive | AwaitCompletion) or self._client.access_index() is None:
            return False
        try:
            if grant.key.id in (await self.known()).keys:
                return False
        except ClusterError:
            return False  # it was let in, and a leader that has just gone is no reason to withhold what it got
        if isinstance(asked, Receive):
            self._client.release_messages(asked, outcome)
        return True

    async def find(self, key_id: str, known: Known) -> AccessKey | None:
        """The key of this id; one that was made a moment ago is known too. Raises `ClusterError`."""
        found = known.keys.get(key_id)
        if found is None and known.error is None:
            await self.ask_again()
            found = self._known.keys.get(key_id)
        return None if found is None else self._open(found)

    async def ask_again(self) -> None:
        """Ask the cluster once more, when its time comes. Whoever waits for that shares it. Raises `ClusterError`."""
        if self._asking_again is None:
            self._asking_again = asyncio.create_task(self._ask_again())
            self._asking_again.add_done_callback(_heed)
        await asyncio.shield(self._asking_again)

    def seal(self, key_id: str, secret: str) -> bytes:
        """The secret of a new key, as it is kept. Raises `SealError`."""
        return self.seal_file.sealer().seal(key_id, secret)

    def unseal(self, key: records.AccessKey) -> str:
        """The secret of a key that is kept. Raises `SealError`."""
        return self.seal_file.sealer().open(key.id, key.sealed)

    def _open(self, key: records.AccessKey) -> AccessKey:
        opened = self._opened.get(key.sealed)
        if opened is None:
            try:
                secret = self.unseal(key)
            except SealError as error:
                _log.error("cannot open an access key", key=key.id, cause=str(error))
                raise ClusterError("not_done", f"this node cannot tell who asks: {error}") from error
            opened = self._opened[key.sealed] = AccessKey(key.id, secret, tuple(key.roles), tuple(key.queues))
        return opened

    async def _fetch(self) -> None:
        """Ask the cluster. Whoever asks meanwhile shares the answer."""
        if self._fetching is None:
            self._fetching = asyncio.create_task(self._fetch_once())
            self._fetching.add_done_callback(self._fetched)
        await asyncio.shield(self._fetching)

    async def _ask_again(self) -> None:
        await asyncio.sleep(self._asked_again_s + ASK_AGAIN_S - time.monotonic())
        self._asking_again, self._asked_again_s = None, time.monotonic()  # who comes later needs a later answer
        await self._fetch_once()

    async def _fetch_once(self) -> None:
        reply = await self._client.submit(ListAccessKeys(), timeout_ms=self._timeout_ms)
        assert not isinstance(reply.outcome, Refused), "this query is never refused"
        if reply.outcome.changed_index > self._known.changed_index:  # else the requests counted so far stay counted
            self._known = self._read(reply.outcome)
            sealed = {key.sealed for key in reply.outcome.keys}
            self._opened = {each: key for each, key in self._opened.items() if each in sealed}

    def _fetched(self, task: asyncio.Task[None]) -> None:
        self._fetching = None
        _heed(task)

    async def _look(self, error: ClusterError) -> Known:
        """The keys as this node's own replica has them: good enough for what it holds itself, which is as old."""
        try:
            outcome = (await self._client.read_local(ListAccessKeys(), timeout_ms=self._timeout_ms)).outcome
        except ClusterError:
            return self._known._replace(error=error)  # then there is nothing to tell but that
        if isinstance(outcome, AccessKeyList) and outcome.changed_index > self._known.changed_index:
            return self._read(outcome, error)
        return self._known._replace(error=error)

    def _read(self, found: AccessKeyList, error: ClusterError | None = None) -> Known:
        limiting = [quota for quota in found.quotas if quota.requests_per_s]
        throttle = Throttle(limiting, lambda: max(1, len(self._client.status().nodes))) if limiting else None
        return Known({key.id: key for key in found.keys}, found.changed_index, error, throttle)


def _heed(task: asyncio.Task[None]) -> None:
    """Fetch the task's exception: it reaches those who wait, and asyncio would log it if nobody does any more."""
    if not task.cancelled():
        task.exception()


KEYS = web.AppKey("keys", KeyRing)
GRANT = web.RequestKey("grant", Grant)


# --- the native API ---------------------------------------------------------------------------------------------------


def admit(rights: Mapping[tuple[str, str], Right]) -> Middleware:
    """Let in whoever may come; tell all others why not, and what to do. rights: the one that each route needs."""

    @web.middleware
    async def admit_request(request: web.Request, handler: Handler) -> web.StreamResponse:
        resource = request.match_info.route.resource
        if resource is not None:  # there is such a route
            right = rights.get((request.method, resource.canonical), Right.ADMINISTER)
            if right is not Right.OPEN:
                request[GRANT] = await identify(request, right)
                return await let_in(request, right, handler)
        return await handler(request)

    return admit_request


async def let_in(request: web.Request, right: Right, handler: Handler) -> web.StreamResponse:
    """Answer a request whose sender is known, if its key has the right that its route needs.

    What is to be changed is noted for the audit log. Raises `Problem` and `ClusterError`.
    """
    if right not in CHANGING or request.method in READ_METHODS:
        _check_route(request, right)
        return await handler(request)
    what, names = request.match_info.handler.__name__.replace("_", " "), [*request.match_info.values(), "", ""]
    request[CHANGE] = Change(request[GRANT].owner, what, names[0], names[1])
    status, refusal = ABANDONED, ""
    try:
        _check_route(request, right)
        response = await handler(request)
        status = response.status
        return response
    except Problem as problem:
        status, refusal = problem.status, problem.slug
        raise
    except ClusterError:
        status, refusal = 503, "cluster-trouble"
        raise
    except Exception:
        status, refusal = 500, "unexpected"
        raise
    finally:
        request.app[AUDIT].note(request, status, refusal)


def _check_route(request: web.Request, right: Right) -> None:
    """Raises `Problem` unless whoever asks has the right on all that the path names."""
    grant = request[GRANT]
    if grant.key is not None:
        named = [request.match_info[each] for each in NAMED if each in request.match_info]
        for need in [Need(right, name) for name in named] or [Need(right)]:
            if not grant.allows(need):
                raise forbidden(grant, need)


def admitted(request: web.Request, operation: _O, *, here: bool = False) -> _O:
    """The operation as the sender of the request may have it done. `here`: by this node's own replica.

    Raises `Problem` if it may not; and `ClusterError` when it is not known for sure who asks.
    """
    return granted(request[GRANT], operation, here=here)


def granted(grant: Grant, operation: _O, *, here: bool = False) -> _O:
    """The operation as somebody with these rights may have it done. Raises as `admitted`."""
    if grant.error is not None and not here:
        raise grant.error
    need = grant.missing(operation)
    if need is not None:
        raise forbidden(grant, need)
    excess = grant.excess(operation)
    if excess is not None:
        raise too_many(excess)
    return grant.bound(operation)


def revoked() -> Problem:
    """The refusal of whoever has waited with a key that is none any more."""
    return _unknown("The access key was revoked.")


def too_many(excess: Excess) -> Problem:
    """The refusal of a request that comes too soon after others."""
    quota, remedy = excess.quota, "Try again after the seconds of Retry-After. An admin sets quotas: trimaran quotas."
    more = {"quota": quota.pattern, "limit": quota.requests_per_s, "remedy": remedy}
    problem = Problem(429, "too-many-requests", "There are too many requests", excess.detail, **more)
    problem.headers["Retry-After"] = str(excess.retry_after_s)
    return problem


def forbidden(grant: Grant, need: Need) -> Problem:
    """The refusal of what a key does not allow."""
    assert grant.key is not None
    roles, queues = " and ".join(grant.key.roles), ", ".join(grant.key.queues)
    where = "" if need.name is None else f" on {need.name[:100]}"
    right = need.right.name.lower().replace("_", " ")
    return Problem(
        403,
        "forbidden",
        "The access key does not allow this",
        f"{grant.key.id}, {roles} of {queues}, has not the right to {right}{where}.",
        remedy="Use a key that may; an admin makes one with `trimaran keys create`.",
    )


async def identify(request: web.Request, right: Right) -> Grant:
    """Find out who asks, for something that needs this right. Raises `Problem` and `ClusterError`."""
    ring = request.app[KEYS]
    here = right in TOLD_BY_THE_NODE or (request.method in READ_METHODS and request.query.get("consistency") == "local")
    known = await ring.known(here=here)
    if not known.keys:
        if is_local(request) or (request.app[SETTINGS].insecure_listen and not _has(request, _BROWSED)):
            return Grant(None, known.error, known.throttle, known.changed_index)
        raise _unknown(
            "There are no access keys yet, and without them only programs on the same machine are served, which ask "
            "for it by its address or as localhost.",
            "Make the first on a node's own machine: trimaran keys create --role admin.",
        )
    authorization = request.headers.get("Authorization", "")
    scheme = authorization.partition(" ")[0].lower()
    if scheme == "basic":
        if request.method not in READ_METHODS or right not in _TOLD:
            refuse_foreign(request)  # browsers remember a secret, and send it for any page
        key = await _prove(request, known, *_basic(authorization))
        return Grant(key, known.error, known.throttle, known.changed_index)
    if scheme == sigv4.ALGORITHM.lower():
        return Grant(await _signed(request, ring, known), known.error, known.throttle)
    raise _unknown("The Authorization is of another kind." if authorization else "The request comes without a key.")


async def sign_in(request: web.Request, key_id: str, secret: str) -> AccessKey:
    """The access key of this id, if that is its secret. Raises `Problem` and `ClusterError`."""
    return await _prove(request, await request.app[KEYS].known(here=True), key_id, secret.encode())


async def _prove(request: web.Request, known: Known, key_id: str, secret: bytes) -> AccessKey:
    key = await request.app[KEYS].find(key_id, known)
    if not hmac.compare_digest(secret, b"" if key is None else key.secret.encode()) or key is None:
        await refuse_sign_in(request, known, key_id, key)
        raise _unknown("There is no such access key, or its secret is another.")
    hold_of(request).pass_to(key.id)
    return key


def _basic(authorization: str) -> tuple[str, bytes]:
    try:
        key_id, colon, secret = base64.b64decode(authorization[6:].strip(), validate=True).partition(b":")
        if colon:
            return key_id.decode("ascii"), secret
    except (binascii.Error, UnicodeError, ValueError):
        pass
    raise _unknown("The Authorization header cannot be read.")


async def _signed(request: web.Request, ring: KeyRing, known: Known) -> AccessKey:
    try:
        claim = sigv4.read(http_request(request, b""))
        assert claim is not None, "there is an Authorization header"
        key = await ring.find(claim.access_key_id, known)
        if key is None:
            await refuse_sign_in(request, known, claim.access_key_id, key)
            raise _unknown("There is no such access key.")
        hold_of(request).claim(key.id)
        asked = http_request(request, await read_bytes(request))
        url = request.rel_url  # whose path was routed, and whose query is read: no other may be what was signed
        asked = asked._replace(target=f"{url.raw_path}?{url.raw_query_string}")
        try:
            sigv4.verify(claim, asked, key.secret, SERVICE, datetime.now(UTC), native=True)
        except SignatureError:
            await refuse_sign_in(request, known, key.id, key)
            raise
    except SignatureError as error:
        raise _unknown(str(error)) from None
    hold_of(request).pass_to(key.id)
    return key


def _unknown(detail: str, remedy: str = "") -> Problem:
    advice = "Send the key's id and secret by HTTP Basic, or sign with them (AWS Signature 4, service trimaran)."
    problem = Problem(401, "unauthorized", "It is not known who asks", detail, remedy=remedy or advice)
    problem.headers["WWW-Authenticate"] = 'Basic realm="trimaran"'
    return problem


# --- what both APIs ask of a request ----------------------------------------------------------------------------------


async def refuse_sign_in(request: web.Request, known: Known, key_id: str, key: AccessKey | None) -> None:
    """Wait until a failed sign-in may be answered.

    That is as long if there is such a key as if there is none, for which the cluster was asked once more.
    """
    if key is not None and known.error is None:
        with contextlib.suppress(ClusterError):
            await request.app[KEYS].ask_again()
    await request.app[SIGN_INS].failed(request, key_id)


def http_request(request: web.Request, body: bytes) -> HttpRequest:
    """The request as its sender signed it."""
    headers = list(request.headers.items())
    if request.app[SETTINGS].trust_forwarded and "X-Forwarded-Host" in request.headers:
        headers = [pair for pair in headers if pair[0].lower() != "host"]
        headers.append(("Host", first(request.headers["X-Forwarded-Host"])))
    public = request.app[PUBLIC_URL]
    paths = public.client_paths(request.rel_url.raw_path) if public.prefix else ()
    return HttpRequest(request.method, request.raw_path, headers, body, public.hosts, paths)


def is_local(request: web.Request) -> bool:
    """Whether a program on this machine asks: not somebody behind a proxy on it, and no page in a browser on it."""
    return (
        not _has(request, _NOT_ITSELF)
        and _is_loopback(request.remote or "")
        and _is_own(request.headers.get("Host", ""))
    )


def is_on_this_machine(request: web.Request) -> bool:
    """Whether a browser or a program on this machine asks, by a name that no foreign page can have."""
    is_near = _is_loopback(request.remote or "") or request.app[SETTINGS].insecure_listen
    return is_near and not _has(request, _FORWARDED) and _is_own(request.headers.get("Host", ""))


def _has(request: web.Request, names: tuple[istr, ...]) -> bool:
    headers = request.headers
    for name in names:  # noqa: SIM110 - a request without keys comes by here, and `any` costs it more than the rest
        if name in headers:
            return True
    return False


@lru_cache(maxsize=1024)
def _is_own(host: str) -> bool:
    """Whether a Host header names this machine as no page's can but one of its own.

    Browsers say where a request comes from only to hosts that they trust: localhost, 127.0.0.0/8 and [::1]. By any
    other name (0.0.0.0, [::ffff:127.0.0.1], the machine's) a foreign page's GET looks like a program's. Besides, who
    owns a name may have it lead here, and a browser then takes the node for that page's own server.
    """
    name = re.sub(r":\d*$", "", host).lower()
    if name in ("", "localhost", "[::1]") or name.endswith(".localhost"):  # no browser leaves it empty
        return True
    try:
        return ipaddress.IPv4Address(name).is_loopback
    except ValueError:
        return False


@lru_cache(maxsize=1024)
def _is_loopback(text: str) -> bool:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return False
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return (mapped or address).is_loopback
