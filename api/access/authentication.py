"""Who may come in: every request of the native API, before it is read, and what both APIs share of that.

As long as there is no access key, programs on this machine are let in as they are, and nobody else. As soon as there is
one, every request must come with one: by HTTP Basic, or signed as AWS's clients sign (`api.access.sigv4`).
"""

from __future__ import annotations

import base64
import binascii
import hmac
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TypeVar

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from trimaran.api.access import sigv4
from trimaran.api.access.audit import AUDIT, CHANGE, Change
from trimaran.api.access.checks import delay_failed_sign_in, http_request, is_from_browser, is_local
from trimaran.api.access.cross_site import reject_cross_site
from trimaran.api.access.key_cache import KEYS, KeyCache, KeySet
from trimaran.api.access.request_rates import Excess
from trimaran.api.access.rights import AUDITED_RIGHTS, NAMED_RESOURCES, NODE_LOCAL_RIGHTS, AccessKey, Grant, Need, Right
from trimaran.api.access.sigv4 import SignatureError
from trimaran.api.http.memory_budget import reservation_of
from trimaran.api.http.meter import ABANDONED
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import READ_METHODS, SETTINGS, read_bytes
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.entry import Operation

SERVICE = "trimaran"
"""The service that requests of the native API are signed for."""
_CROSS_SITE_READ_RIGHTS = NODE_LOCAL_RIGHTS | {Right.LOOK}
"""Rights to see what no foreign page is shown, though it may lead there."""
_O = TypeVar("_O", bound=Operation)
GRANT = web.RequestKey("grant", Grant)


def authentication_middleware(rights: Mapping[tuple[str, str], Right]) -> Middleware:
    """Let in whoever may come; tell all others why not, and what to do. rights: the one that each route needs."""

    @web.middleware
    async def authenticate_request(request: web.Request, handler: Handler) -> web.StreamResponse:
        resource = request.match_info.route.resource
        if resource is not None:  # there is such a route
            right = rights.get((request.method, resource.canonical), Right.ADMINISTER)
            if right is not Right.OPEN:
                request[GRANT] = await identify(request, right)
                return await authorize_and_handle(request, right, handler)
        return await handler(request)

    return authenticate_request


async def authorize_and_handle(request: web.Request, right: Right, handler: Handler) -> web.StreamResponse:
    """Answer a request whose sender is known, if its key has the right that its route needs.

    What is to be changed is noted for the audit log. Raises `Problem` and `ClusterError`.
    """
    if right not in AUDITED_RIGHTS or request.method in READ_METHODS:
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
        request.app[AUDIT].record(request, status, refusal)


def _check_route(request: web.Request, right: Right) -> None:
    """Raises `Problem` unless whoever asks has the right on all that the path names."""
    grant = request[GRANT]
    if grant.key is not None:
        named = [request.match_info[each] for each in NAMED_RESOURCES if each in request.match_info]
        for need in [Need(right, name) for name in named] or [Need(right)]:
            if not grant.allows(need):
                raise forbidden(grant, need)


def authorize(request: web.Request, operation: _O, *, local: bool = False) -> _O:
    """The operation as the sender of the request may have it done. `local`: by this node's own replica.

    Raises `Problem` if it may not; and `ClusterError` when it is not known for sure who asks.
    """
    return authorize_grant(request[GRANT], operation, local=local)


def authorize_grant(grant: Grant, operation: _O, *, local: bool = False) -> _O:
    """The operation as somebody with these rights may have it done. Raises as `authorize`."""
    if grant.error is not None and not local:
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
    return _unauthorized("The access key was revoked.")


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
    cache = request.app[KEYS]
    local = right in NODE_LOCAL_RIGHTS or (
        request.method in READ_METHODS and request.query.get("consistency") == "local"
    )
    key_set = await cache.current(local=local)
    if not key_set.keys:
        if is_local(request) or (request.app[SETTINGS].insecure_listen and not is_from_browser(request)):
            return Grant(None, key_set.error, key_set.throttle, key_set.changed_index)
        raise _unauthorized(
            "There are no access keys yet, and without them only programs on the same machine are served, which ask "
            "for it by its address or as localhost.",
            "Make the first on a node's own machine: trimaran keys create --role admin.",
        )
    authorization = request.headers.get("Authorization", "")
    scheme = authorization.partition(" ")[0].lower()
    if scheme == "basic":
        if request.method not in READ_METHODS or right not in _CROSS_SITE_READ_RIGHTS:
            reject_cross_site(request)  # browsers remember a secret, and send it for any page
        key = await _verify_secret(request, key_set, *_basic(authorization))
        return Grant(key, key_set.error, key_set.throttle, key_set.changed_index)
    if scheme == sigv4.ALGORITHM.lower():
        return Grant(await _verify_signature(request, cache, key_set), key_set.error, key_set.throttle)
    raise _unauthorized(
        "The Authorization is of another kind." if authorization else "The request comes without a key."
    )


async def sign_in(request: web.Request, key_id: str, secret: str) -> AccessKey:
    """The access key of this id, if that is its secret. Raises `Problem` and `ClusterError`."""
    return await _verify_secret(request, await request.app[KEYS].current(local=True), key_id, secret.encode())


async def _verify_secret(request: web.Request, key_set: KeySet, key_id: str, secret: bytes) -> AccessKey:
    key = await request.app[KEYS].find(key_id, key_set)
    if not hmac.compare_digest(secret, b"" if key is None else key.secret.encode()) or key is None:
        await delay_failed_sign_in(request, key_set, key_id, key)
        raise _unauthorized("There is no such access key, or its secret is another.")
    reservation_of(request).transfer_to(key.id)
    return key


def _basic(authorization: str) -> tuple[str, bytes]:
    try:
        key_id, colon, secret = base64.b64decode(authorization[6:].strip(), validate=True).partition(b":")
        if colon:
            return key_id.decode("ascii"), secret
    except (binascii.Error, UnicodeError, ValueError):
        pass
    raise _unauthorized("The Authorization header cannot be read.")


async def _verify_signature(request: web.Request, cache: KeyCache, key_set: KeySet) -> AccessKey:
    try:
        claim = sigv4.read(http_request(request, b""))
        assert claim is not None, "there is an Authorization header"
        key = await cache.find(claim.access_key_id, key_set)
        if key is None:
            await delay_failed_sign_in(request, key_set, claim.access_key_id, key)
            raise _unauthorized("There is no such access key.")
        reservation_of(request).claim(key.id)
        inner = http_request(request, await read_bytes(request))
        url = request.rel_url  # whose path was routed, and whose query is read: no other may be what was signed
        inner = inner._replace(target=f"{url.raw_path}?{url.raw_query_string}")
        try:
            sigv4.verify(claim, inner, key.secret, SERVICE, datetime.now(UTC), native=True)
        except SignatureError:
            await delay_failed_sign_in(request, key_set, key.id, key)
            raise
    except SignatureError as error:
        raise _unauthorized(str(error)) from None
    reservation_of(request).transfer_to(key.id)
    return key


def _unauthorized(detail: str, remedy: str = "") -> Problem:
    advice = "Send the key's id and secret by HTTP Basic, or sign with them (AWS Signature 4, service trimaran)."
    problem = Problem(401, "unauthorized", "It is not known who asks", detail, remedy=remedy or advice)
    problem.headers["WWW-Authenticate"] = 'Basic realm="trimaran"'
    return problem
