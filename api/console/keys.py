"""The access keys page, for admins: list, create and revoke keys."""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import quote

from aiohttp import web

from trimaran.api.access.rights import AccessKey
from trimaran.api.console.access import set_session_cookie
from trimaran.api.console.visit import Page, Visit
from trimaran.api.http.problem import invalid
from trimaran.api.input.grants import read_grant, read_trust
from trimaran.api.responses import CreatedKeyOut, KeyOut, KeysOut
from trimaran.storage.records import KeyGrant
from trimaran.storage.roles import ADMIN, ALL_QUEUES, matches

SHOWN_MAX = 50
"""The maximum number of keys on the page, newest first. Older ones are found by searching."""
ROLES = {
    "monitor": "reads metrics, problems and counts, but no messages",
    "viewer": "also reads messages, dead letters and schedules; changes nothing",
    "producer": "sends and publishes",
    "consumer": "receives, acks, and reads messages",
    "subscriber": "subscribes the queues that the key manages to a topic",
    "manager": "sends and receives; creates, changes and deletes queues, topics and schedules",
    "admin": "has full access to all queues; manages keys, quotas and nodes",
}


async def show(visit: Visit) -> web.Response:
    """List all keys, or those whose id, note or trust contains the search text, or whose patterns match it."""
    found = await visit.get_from_leader("/v1/keys", returns=KeysOut)
    text = visit.request.query.get("for", "").strip()
    if found is None:
        return await visit.render("keys.html", keys=None)
    keys = sorted((key for key in found["keys"] if _matches(key, text)), key=lambda key: key["created"], reverse=True)
    admins = [key["id"] for key in found["keys"] if ADMIN in key["roles"] and not key["trusts"]]
    last_admin = admins[0] if len(admins) == 1 < len(found["keys"]) else ""
    return await visit.render(
        "keys.html",
        keys=keys[:SHOWN_MAX],
        last_admin=last_admin,
        silent=found["silent"],
        found=len(keys),
        text=text,
        roles=ROLES,
    )


def _matches(key: KeyOut, text: str) -> bool:
    names = (key["id"], key["note"], *(trust["value"] for trust in key["trusts"]))
    patterns = {pattern for grant in key["grants"] for pattern in grant["queues"]} - {ALL_QUEUES}
    return any(text.lower() in name.lower() for name in names) or any(matches(each, text) for each in patterns)


async def post(visit: Visit) -> web.Response:
    """Revoke a key, or create one and show its secret, unless it has a trust."""
    form = visit.form
    if form.get("do") == "revoke":
        await visit.call("DELETE", f"/v1/keys/{quote(form.get('id') or '-', safe='')}")
        return visit.redirect("/console/access", "revoked")
    roles = [role for role in ROLES if form.get(role)]
    queues = form.get("queues", "").replace(",", " ").split()
    params: dict[str, object] = {"roles": roles, "queues": queues}
    if more := _read_lines(form, "grants", read_grant):
        params = {"grants": [params, *more] if roles or queues else more}
    params |= {"note": form.get("note", ""), "trusts": _read_lines(form, "trusts", read_trust)}
    created = await visit.call("POST", "/v1/keys", params, returns=CreatedKeyOut)
    response = await visit.render("key_created.html", created=created)
    if visit.key is None:  # sign in with the first key, which would otherwise lock out its creator
        set_session_cookie(
            response,
            visit.request,
            AccessKey(created["id"], created["secret"], (KeyGrant(tuple(roles), tuple(queues)),)),
        )
    return response


def _read_lines(form: dict[str, str], field: str, read: Callable[[str], object]) -> list[object]:
    try:
        return [read(line.strip()) for line in form.get(field, "").splitlines() if line.strip()]
    except ValueError as error:
        raise invalid(field, str(error), "Go back and correct it.") from None


PAGES = (Page("/console/access", show, post),)
