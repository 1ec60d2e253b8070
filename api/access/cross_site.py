"""Pages of other sites: a browser sends what it knows of a node, a cookie or a secret, for any page that asks it to."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.http.problem import Problem
from trimaran.api.http.public_url import PUBLIC_URL
from trimaran.api.http.request import SETTINGS


def reject_cross_site(request: web.Request) -> None:
    """Raises `Problem` if a browser sends the request for a page of another site."""
    site, origin = request.headers.get("Sec-Fetch-Site"), request.headers.get("Origin")
    if site is None and origin is None:
        return  # a program
    host = request.headers.get("Host", "")
    if request.app[SETTINGS].trust_forwarded:
        host = first_value(request.headers.get("X-Forwarded-Host", host))
    is_own_origin = bool(origin) and origin in (f"http://{host}", f"https://{host}", request.app[PUBLIC_URL].origin)
    is_own = is_own_origin if site is None else site in ("same-origin", "none")  # none: no page
    if not is_own:
        remedy = "Do it on a page of this node's console. Behind a proxy, forward the Host header or set --public-url."
        detail = "It came from a page of another site, so nothing was done."
        raise Problem(403, "foreign-page", "Another site asks for this", detail, remedy=remedy)


def first_value(listed: str) -> str:
    """The first of a list in a header: the proxy nearest to the client has written it."""
    return listed.partition(",")[0].strip()
