"""The audit log page, for admins."""

from __future__ import annotations

from urllib.parse import urlencode

from aiohttp import web

from trimaran.api.console.visit import Page, Visit
from trimaran.api.native.admin.audit_search import AuditFilter
from trimaran.api.responses import AuditOut
from trimaran.cluster.audit import KEPT

PAGE_SIZE = 100


async def show(visit: Visit) -> web.Response:
    """Show one page of the audit log of all nodes, with the filters in the query string."""
    query = visit.request.query
    filters = {name: text for name in AuditFilter._fields if (text := query.get(name, "").strip())}
    start = {"start": query["start"]} if query.get("start") else {}
    found = await visit.get("/v1/audit", returns=AuditOut, limit=PAGE_SIZE, **filters, **start)
    return await visit.render(
        "audit_log.html",
        changes=found["changes"],
        silent=found["silent"],
        filters=filters,
        is_first_page=not start,
        next_page=urlencode(filters | {"start": found["next"]}) if "next" in found else "",
        kept=KEPT,
    )


PAGES = (Page("/console/changes", show),)
