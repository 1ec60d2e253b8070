"""Signing in with an access key, and out."""

from __future__ import annotations

import re

from aiohttp import web

from trimaran.api.access import authentication
from trimaran.api.console.access import COOKIE, cookie_path, remember
from trimaran.api.console.visit import Page, Visit
from trimaran.api.http.problem import Problem

_OWN = re.compile(r"/console(?:[/?][!-~]*)?", re.ASCII)


async def show(visit: Visit) -> web.Response:
    """Ask who it is."""
    why = "You were signed out: sign in again." if visit.request.query.get("why") else ""
    return await visit.show("sign_in.html", to=_next(visit.request.query.get("to", "")), why=why)


async def act(visit: Visit) -> web.Response:
    """Take a key, if its secret is right."""
    to, key_id, secret = _next(visit.form.get("to", "")), visit.form.get("id", ""), visit.form.get("secret", "")
    try:
        key = await authentication.sign_in(visit.request, key_id.strip(), secret.strip())
    except Problem as problem:
        return await visit.show("sign_in.html", 401, to=to, why=problem.document["detail"])
    response = visit.go(to)
    remember(response, visit.request, key)
    return response


async def sign_out(visit: Visit) -> web.Response:
    """Forget who it was."""
    response = visit.go("/console/sign-in")
    response.del_cookie(COOKIE, path=cookie_path(visit.request))
    return response


def _next(path: str) -> str:
    """Where to go then: nowhere but to a page of this console."""
    return path if _OWN.fullmatch(path) else "/console"


PAGES = (Page("/console/sign-in", show, act, is_open=True), Page("/console/sign-out", show, sign_out, is_open=True))
