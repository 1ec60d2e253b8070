"""The topic pages: subscriptions, and a dry run that shows which of them match a message."""

from __future__ import annotations

from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.send import read_attributes
from trimaran.api.console.visit import Page, Visit
from trimaran.api.responses import DryRunOut, SubscriptionsOut, TopicsOut, VerdictOut

SHOWN_MAX = 500


async def show_all(visit: Visit) -> web.Response:
    """List the topics by name."""
    found = (await visit.get("/v1/topics", returns=TopicsOut, limit=SHOWN_MAX))["topics"]
    more = found and (await visit.get("/v1/topics", returns=TopicsOut, limit=1, after=found[-1]["topic"]))["topics"]
    return await visit.render("topics.html", topics=found, more=bool(more))


async def show(visit: Visit) -> web.Response:
    """Show a topic's subscriptions, and whether each matches the test message."""
    topic = visit.path_params["topic"]
    params = visit.request.query
    path = f"/v1/topics/{quote(topic, safe='')}"
    subscriptions = (await visit.get(f"{path}/subscriptions", returns=SubscriptionsOut, limit=SHOWN_MAX))[
        "subscriptions"
    ]
    sample = {name: params.get(name, "") for name in ("routing_key", "attributes", "body")}
    verdicts: dict[str, VerdictOut] = {}
    if params.get("try"):
        message = {"body": sample["body"], "attributes": read_attributes(sample["attributes"])}
        if sample["routing_key"]:
            message["routing_key"] = sample["routing_key"]
        dry_run = await visit.call("POST", f"{path}/messages?dry_run=true", message, returns=DryRunOut)
        verdicts = {each["subscription"]: each for each in dry_run["messages"][0]["subscriptions"]}
    return await visit.render("topic.html", topic=topic, subscriptions=subscriptions, sample=sample, verdicts=verdicts)


PAGES = (Page("/console/topics", show_all), Page("/console/topics/{topic}", show))
