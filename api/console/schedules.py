"""The schedules page: next runs, the result of the last run, and pausing and resuming."""

from __future__ import annotations

from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.visit import Page, Visit
from trimaran.api.responses import SchedulesOut

SHOWN_MAX = 50


async def show(visit: Visit) -> web.Response:
    """List one page of schedules by name."""
    after = visit.request.query.get("after", "")
    found = (await visit.get("/v1/schedules", returns=SchedulesOut, limit=SHOWN_MAX, after=after))["schedules"]
    more = await visit.next_page("/v1/schedules", found, "schedule")
    return await visit.render("schedules.html", schedules=found, more=more)


async def post(visit: Visit) -> web.Response:
    """Pause or resume a schedule."""
    paused = visit.form.get("do") == "pause"
    await visit.call("PATCH", f"/v1/schedules/{quote(visit.form.get('schedule') or '-', safe='')}", {"paused": paused})
    return visit.redirect("/console/schedules", "paused" if paused else "resumed")


PAGES = (Page("/console/schedules", show, post),)
