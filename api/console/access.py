"""Who looks at the console: the same access keys as for the API, and a cookie that proves that one was shown.

The cookie names the key and when it ends, and is signed with the key's secret. So every node takes it, nothing is kept
for it, and it ends when the key is revoked. Only pages of the console get it, never the API: a foreign page cannot have
the browser use it there.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import time

from aiohttp import web

from trimaran.api.access.authentication import identify
from trimaran.api.access.checks import is_on_this_machine
from trimaran.api.access.key_cache import KEYS
from trimaran.api.access.rights import AccessKey, Grant, Right
from trimaran.api.http.public_url import PUBLIC_URL

COOKIE = "trimaran"
SIGNED_IN_S = 12 * 60 * 60
"""A cookie is good for a long shift."""
_COOKIE = re.compile(r"([0-9A-Z]+)\.([0-9]{1,12})\.([0-9a-f]{64})", re.ASCII)


class SignInNeededError(Exception):
    """It is not known who asks. `why` is a sentence, or empty."""

    def __init__(self, why: str = "") -> None:
        super().__init__(why)
        self.why = why


async def recognize(request: web.Request) -> Grant:
    """Find out who looks. Raises `SignInNeededError`, `Problem` and `ClusterError`."""
    ring = request.app[KEYS]
    known = await ring.current(local=True)
    if not known.keys and is_on_this_machine(request):
        return Grant(None, known.error, known.throttle)
    if "Authorization" in request.headers or not known.keys:
        return await identify(request, Right.OBSERVE)
    shown = _COOKIE.fullmatch(request.cookies.get(COOKIE, ""))
    if shown is None:
        raise SignInNeededError
    key_id, until_s, proof = shown.groups()
    key = await ring.find(key_id, known) if key_id in known.keys else None
    if key is None or not hmac.compare_digest(proof, _proof(key, int(until_s))) or int(until_s) < time.time():
        raise SignInNeededError("You are signed out: sign in again.")
    return Grant(key, known.error, known.throttle)


def remember(response: web.StreamResponse, request: web.Request, key: AccessKey) -> None:
    """Have the browser remember who this is."""
    until_s = int(time.time()) + SIGNED_IN_S
    is_secure = (request.headers.get("X-Forwarded-Proto") or request.scheme) == "https"
    value = f"{key.id}.{until_s}.{_proof(key, until_s)}"
    response.set_cookie(
        COOKIE, value, path=cookie_path(request), max_age=SIGNED_IN_S, httponly=True, samesite="Lax", secure=is_secure
    )


def cookie_path(request: web.Request) -> str:
    """Return the cookie's path. Under a prefix it has none: browsers then use the folder of the sign-in page."""
    return "" if request.app[PUBLIC_URL].prefix else "/console"


def _proof(key: AccessKey, until_s: int) -> str:
    return hmac.new(key.secret.encode(), f"trimaran console {key.id} {until_s}".encode(), hashlib.sha256).hexdigest()
