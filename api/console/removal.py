"""Purge or delete a queue."""

from __future__ import annotations

from urllib.parse import urlencode

from aiohttp import web

from trimaran.api.console.visit import Visit, path_of
from trimaran.api.http.problem import invalid


async def destroy(visit: Visit, name: str) -> web.Response:
    """Purge or delete the queue."""
    form = visit.form
    if form.get("name", "").strip() != name:
        raise invalid("name", "this is not the name of this queue", f"Nothing was changed. Type {name} to confirm.")
    bound = "" if form.get("newer") else f"?{urlencode({'last_id': form.get('last_id', '')})}"
    if form["do"] == "delete":
        await visit.call("DELETE", path_of(name) + bound)
        return visit.redirect("/console/queues", "deleted")
    await visit.call("POST", path_of(name, "purge") + bound)
    return visit.redirect(f"/console/queues/{name}", "purged")
