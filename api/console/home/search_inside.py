"""The slow part of the global search. It looks inside each queue and topic, because their content has no index."""

import time
from bisect import bisect_right
from contextlib import suppress
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any

from trimaran.api.console.framework.visit import Visit
from trimaran.api.console.routing.topics import find_in_list, find_topics
from trimaran.api.http.problem import Problem
from trimaran.api.native.overview.queue_table import visible_queues
from trimaran.api.native.search import search
from trimaran.api.native.topics import list_subscriptions
from trimaran.api.native.workflows.state import list_workflows
from trimaran.api.responses import FoundMessageOut, SearchOut, WorkflowsOut, WorkflowSummaryOut
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.queries.workflows import LIST_MAX
from trimaran.storage.rights import Right

SEARCH_S = 3.0
PLACES_MAX = 999
"""One request stops after this time, or after this many queues and topics. The user can then continue."""
SHOWN_MAX = 20
"""The number of messages, workflows and subscriptions that are shown for one queue or topic."""


@dataclass
class Inside:
    """What was found inside queues and topics. A place is `queues/NAME` or `topics/NAME`."""

    messages: list[FoundMessageOut] = field(default_factory=list)
    workflows: list[WorkflowSummaryOut] = field(default_factory=list)
    subscriptions: list[dict[str, Any]] = field(default_factory=list)
    unfinished: list[str] = field(default_factory=list)
    """The places that may have more matches, or could not be read."""
    after: str = ""
    """The last place that was searched, if more follow."""


async def search_inside(visit: Visit, text: str, after: str) -> Inside:
    """Search the places that follow `after` and that the visitor may see."""
    found = Inside()
    deadline_s = time.monotonic() + SEARCH_S
    for number, place in enumerate(await _places(visit, after)):
        if number == PLACES_MAX or (number and time.monotonic() > deadline_s):
            return found
        kind, _, name = place.partition("/")
        is_finished = False
        with suppress(Problem, ClusterError):  # it was deleted, or its shard is down
            is_finished = await (_search_queue if kind == "queues" else _search_topic)(visit, name, text, found)
        if not is_finished:
            found.unfinished.append(place)
        found.after = place
    found.after = ""
    return found


async def _places(visit: Visit, after: str) -> list[str]:
    """Return the places that follow `after`: more than one request searches, unless they are the last ones."""
    queues = (await visible_queues(visit.request)).all
    first = bisect_right(queues, after, key=lambda each: f"queues/{each.queue}")
    places = [f"queues/{each.queue}" for each in queues[first : first + PLACES_MAX + 1]]
    start = after.removeprefix("topics/") if after.startswith("topics/") else ""
    with suppress(ClusterError):  # the search for topics by name reports this
        places += [f"topics/{each['topic']}" for each in (await find_topics(visit, "", start, PLACES_MAX + 1))[0]]
    return places


async def _search_queue(visit: Visit, queue: str, text: str, found: Inside) -> bool:
    """Add a queue's matching messages and workflows to `found`. Return whether all messages were searched."""
    is_finished = True
    if visit.may(Right.READ, queue):
        content = await visit.read_local(search, SearchOut, queue=queue, text=text)
        found.messages += content["messages"][:SHOWN_MAX]
        is_finished = "after" not in content and len(content["messages"]) <= SHOWN_MAX
    newest = await visit.get_from_leader(list_workflows, WorkflowsOut, queue=queue, limit=LIST_MAX)
    if newest is None:
        return False
    named = [each for each in newest["workflows"] if text.lower() in f"{each['workflow']}\n{each['name']}".lower()]
    found.workflows += named[:SHOWN_MAX]
    return is_finished


async def _search_topic(visit: Visit, topic: str, text: str, found: Inside) -> bool:
    """Add a topic's matching subscriptions to `found`. Return whether these are all."""
    matches, more = await find_in_list(
        visit, list_subscriptions, "subscription", itemgetter("subscription"), text, "", SHOWN_MAX, topic=topic
    )
    found.subscriptions += matches
    return not more
