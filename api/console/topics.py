"""The topic pages: subscriptions, and a dry run that shows which of them match a message."""

from __future__ import annotations

from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.send import read_attributes
from trimaran.api.console.visit import Page, Visit
from trimaran.api.responses import DryRunOut, SubscriptionsOut, TopicsOut, VerdictOut

SHOWN_MAX = 500


async def show_all(visit: Visit) -> web.Response:
    """List one page of topics by name."""
    after = visit.request.query.get("after", "")
    found = (await visit.get("/v1/topics", returns=TopicsOut, limit=SHOWN_MAX, after=after))["topics"]
    return await visit.render("topics.html", topics=found, more=await visit.next_page("/v1/topics", found, "topic"))


async def show(visit: Visit) -> web.Response:
    """Show one page of a topic's subscriptions, and whether each matches the test message."""
    topic = visit.path_params["topic"]
    params = visit.request.query
    after = params.get("after", "")
    path = f"/v1/topics/{quote(topic, safe='')}"
    page = await visit.get(f"{path}/subscriptions", returns=SubscriptionsOut, limit=SHOWN_MAX, after=after)
    more = await visit.next_page(f"{path}/subscriptions", page["subscriptions"], "subscription")
    sample = {name: params.get(name, "") for name in ("routing_key", "attributes", "body")}
    verdicts: dict[str, VerdictOut] = {}
    if params.get("try"):
        message = {"body": sample["body"], "attributes": read_attributes(sample["attributes"])}
        if sample["routing_key"]:
            message["routing_key"] = sample["routing_key"]
        dry_run = await visit.call("POST", f"{path}/messages?dry_run=true", message, returns=DryRunOut)
        verdicts = {each["subscription"]: each for each in dry_run["messages"][0]["subscriptions"]}
    return await visit.render("topic.html", topic=topic, page=page, more=more, sample=sample, verdicts=verdicts)


PAGES = (Page("/console/topics", show_all), Page("/console/topics/{topic}", show))
