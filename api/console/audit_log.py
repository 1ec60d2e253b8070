"""The audit log page, for admins."""

from __future__ import annotations

from aiohttp import web

from trimaran.api.console.visit import Page, Visit
from trimaran.api.responses import AuditOut

SHOWN_MAX = 200


async def show(visit: Visit) -> web.Response:
    """Show the latest changes from all nodes."""
    found = await visit.get("/v1/audit", returns=AuditOut, limit=SHOWN_MAX)
    return await visit.render("audit_log.html", changes=found["changes"], silent=found["silent"])


PAGES = (Page("/console/changes", show),)
