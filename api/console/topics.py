"""The topic pages: subscriptions, and a dry run that shows which of them match a message."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.send import read_attributes
from trimaran.api.console.visit import Page, Visit

SHOWN_MAX = 500


async def show_all(visit: Visit) -> web.Response:
    """List the topics by name."""
    found = (await visit.look("/v1/topics", limit=SHOWN_MAX))["topics"]
    return await visit.show("topics.html", topics=found, more=len(found) == SHOWN_MAX)


async def show(visit: Visit) -> web.Response:
    """Show a topic's subscriptions, and whether each matches the test message."""
    topic, asked = visit.named["topic"], visit.request.query
    path = f"/v1/topics/{quote(topic, safe='')}"
    subscriptions = (await visit.look(f"{path}/subscriptions", limit=SHOWN_MAX))["subscriptions"]
    sample = {name: asked.get(name, "") for name in ("routing_key", "attributes", "body")}
    verdicts: dict[str, dict[str, Any]] = {}
    if asked.get("try"):
        message = {"body": sample["body"], "attributes": read_attributes(sample["attributes"])}
        if sample["routing_key"]:
            message["routing_key"] = sample["routing_key"]
        told = await visit.act("POST", f"{path}/messages?dry_run=true", message)
        verdicts = {each["subscription"]: each for each in told["messages"][0]["subscriptions"]}
    return await visit.show("topic.html", topic=topic, subscriptions=subscriptions, sample=sample, verdicts=verdicts)


PAGES = (Page("/console/topics", show_all), Page("/console/topics/{topic}", show))
