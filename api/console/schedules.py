"""Schedules: when they send next, what came of the last time, and a button that pauses them."""

from __future__ import annotations

from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.visit import Page, Visit

SHOWN_MAX = 50


async def show(visit: Visit) -> web.Response:
    """All of them, by name."""
    found = (await visit.look("/v1/schedules", limit=SHOWN_MAX, after=visit.request.query.get("after", "")))[
        "schedules"
    ]
    return await visit.show("schedules.html", schedules=found, more=len(found) == SHOWN_MAX)


async def act(visit: Visit) -> web.Response:
    """Pause a schedule, or let it go on."""
    paused = visit.form.get("do") == "pause"
    await visit.act("PATCH", f"/v1/schedules/{quote(visit.form.get('schedule') or '-', safe='')}", {"paused": paused})
    return visit.go("/console/schedules", "paused" if paused else "going")


PAGES = (Page("/console/schedules", show, act),)
