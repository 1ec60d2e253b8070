"""The access keys page, for admins: list, create and revoke keys."""

from __future__ import annotations

from urllib.parse import quote

from aiohttp import web

from trimaran.api.access.rights import AccessKey
from trimaran.api.console.access import set_session_cookie
from trimaran.api.console.visit import Page, Visit
from trimaran.api.responses import CreatedKeyOut, KeyOut, KeysOut
from trimaran.storage.roles import ADMIN, ALL_QUEUES, matches

SHOWN_MAX = 50
"""The maximum number of keys on the page, newest first. Older ones are found by searching."""
ROLES = {
    "monitor": "reads metrics, problems and counts, but no messages",
    "viewer": "also reads messages, dead letters and schedules; changes nothing",
    "producer": "sends and publishes",
    "consumer": "receives, acks, and reads messages",
    "manager": "sends and receives; creates, changes and deletes queues, topics and schedules",
    "admin": "has full access to all queues; manages keys, quotas and nodes",
}


async def show(visit: Visit) -> web.Response:
    """List all keys, or those whose id or note contains the search text or whose patterns match it as a queue name."""
    found = await visit.get_from_leader("/v1/keys", returns=KeysOut)
    text = visit.request.query.get("for", "").strip()
    if found is None:
        return await visit.render("keys.html", keys=None)
    keys = sorted((key for key in found["keys"] if _matches(key, text)), key=lambda key: key["created"], reverse=True)
    admins = [key["id"] for key in found["keys"] if ADMIN in key["roles"]]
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
    is_named = text.lower() in f"{key['id']}\n{key['note']}".lower()
    return is_named or any(matches(pattern, text) for pattern in key["queues"] if pattern != ALL_QUEUES)


async def post(visit: Visit) -> web.Response:
    """Revoke a key, or create one and show its secret."""
    form = visit.form
    if form.get("do") == "revoke":
        await visit.call("DELETE", f"/v1/keys/{quote(form.get('id') or '-', safe='')}")
        return visit.redirect("/console/access", "revoked")
    roles = [role for role in ROLES if form.get(role)]
    queues = form.get("queues", "").replace(",", " ").split()
    created = await visit.call(
        "POST", "/v1/keys", {"roles": roles, "queues": queues, "note": form.get("note", "")}, returns=CreatedKeyOut
    )
    response = await visit.render("key_created.html", created=created)
    if visit.key is None:  # sign in with the first key, which would otherwise lock out its creator
        set_session_cookie(
            response, visit.request, AccessKey(created["id"], created["secret"], tuple(roles), tuple(queues))
        )
    return response


PAGES = (Page("/console/access", show, post),)
