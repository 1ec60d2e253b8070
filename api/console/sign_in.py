"""Sign in with an access key, and sign out."""

from __future__ import annotations

import re

from aiohttp import web

from trimaran.api.access import authentication
from trimaran.api.console.access import COOKIE, cookie_path, set_session_cookie
from trimaran.api.console.visit import Page, Visit
from trimaran.api.http.problem import Problem

_OWN = re.compile(r"/console(?:[/?][!-~]*)?", re.ASCII)


async def show(visit: Visit) -> web.Response:
    """Show the sign-in form."""
    why = "Your session has ended. Sign in again." if visit.request.query.get("why") else ""
    return await visit.render("sign_in.html", to=_next(visit.request.query.get("to", "")), why=why)


async def post(visit: Visit) -> web.Response:
    """Check the key and its secret, and start a session."""
    to = _next(visit.form.get("to", ""))
    key_id = visit.form.get("id", "")
    secret = visit.form.get("secret", "")
    try:
        key = await authentication.sign_in(visit.request, key_id.strip(), secret.strip())
    except Problem as problem:
        return await visit.render("sign_in.html", 401, to=to, why=problem.document["detail"])
    response = visit.redirect(to)
    set_session_cookie(response, visit.request, key)
    return response


async def sign_out(visit: Visit) -> web.Response:
    """Delete the session cookie."""
    response = visit.redirect("/console/sign-in")
    response.del_cookie(COOKIE, path=cookie_path(visit.request))
    return response


def _next(path: str) -> str:
    """Return the path to open after signing in. Only console paths are allowed, to prevent open redirects."""
    return path if _OWN.fullmatch(path) else "/console"


PAGES = (
    Page("/console/sign-in", show, post, is_public=True),
    Page("/console/sign-out", show, sign_out, is_public=True),
)
