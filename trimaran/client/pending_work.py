"""Finds the redrives and workflows that will still put messages into a queue."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote

from trimaran.client.errors import AccessDenied, NotFound
from trimaran.client.nodes import Nodes

CONCURRENT_QUEUES_MAX = 16


async def read_queue(nodes: Nodes, queue: str, resource: str = "") -> dict[str, Any]:
    """Get a queue, or a resource below it. The leader answers, so the response is current."""
    document: dict[str, Any] = (await nodes.request("GET", f"/v1/queues/{quote(queue, safe='')}{resource}")).document
    return document


async def describe_signals(nodes: Nodes, queue: str, workflow: str) -> str:
    """Say for which signals a workflow waits, or return "" if it waits for none or cannot be read."""
    with suppress(NotFound, AccessDenied):
        signals = (await read_queue(nodes, queue, f"/workflows/{workflow}")).get("signals", ())
        if names := [each["name"] for each in signals if each["state"] == "waiting"]:
            return f"workflow {workflow}:{queue} waits for the signal {' and '.join(names)}"
    return ""


class PendingWork:
    """The search for one queue. A redrive or a workflow can belong to any other queue, so those are asked too."""

    def __init__(self, nodes: Nodes, queue: str) -> None:
        self._nodes = nodes
        self._queue = queue
        self._last_found_in = queue
        """The queue to ask first, so that a long redrive or workflow does not cause a full search at each poll."""
        self._pages: dict[tuple[str, str, str], int | None] = {}
        """For each workflow, the first page of steps that may have a pending one; None if no page has."""

    async def find(self, letters_in: list[str]) -> str:
        """Describe one pending redrive or workflow, or return "" if there is none.

        `letters_in` names the dead-letter queues that may hold dead letters of this queue.
        """
        async for candidates in self._candidates():
            searches = [self._find_in(name, has_messages, letters_in) for name, has_messages in candidates]
            # Let all searches end before an error is raised, so that none continues in the background.
            for (name, _), found in zip(
                candidates, await asyncio.gather(*searches, return_exceptions=True), strict=True
            ):
                if isinstance(found, BaseException):
                    raise found
                if found:
                    self._last_found_in = name
                    return found
        return ""

    async def _candidates(self) -> AsyncIterator[list[tuple[str, bool]]]:
        """Yield the queues to search, a few at a time, and whether each may have messages to redrive."""
        yield [(self._last_found_in, True)]
        after = ""
        while page := await self._list_queues(after):
            others = [
                (each["queue"], bool(each["backlog"] or each["delayed"] or each["dead"]))
                for each in page
                if each["queue"] != self._last_found_in
            ]
            for start in range(0, len(others), CONCURRENT_QUEUES_MAX):
                yield others[start : start + CONCURRENT_QUEUES_MAX]
            after = page[-1]["queue"]

    async def _list_queues(self, after: str) -> Any:
        """List the visible queues that have a redrive or a workflow."""
        response = await self._nodes.request("GET", f"/v1/queues?after={quote(after)}&with_background_work=true")
        return response.document["queues"]

    async def _find_in(self, name: str, has_messages: bool, letters_in: list[str]) -> str:
        with suppress(NotFound):  # The queue or the workflow was deleted meanwhile.
            return (has_messages and await self._redrive(name, letters_in)) or await self._workflow(name)
        return ""

    async def _redrive(self, source: str, letters_in: list[str]) -> str:
        for task in (await read_queue(self._nodes, source, "/redrive"))["tasks"]:
            is_relevant = source in (self._queue, *letters_in) or self._queue == task.get("to")
            if task["state"] == "running" and is_relevant:
                return f"redrive {task['task']} of {source} is running"
        return ""

    async def _workflow(self, owner: str) -> str:
        newest = await read_queue(self._nodes, owner, "/workflows?limit=1")
        if not (newest["workflows"] or "omitted" in newest):
            return ""
        for status in ("running", "failed"):
            start: str | None = ""
            while start is not None:
                page = await read_queue(self._nodes, owner, f"/workflows?status={status}{start}")
                if "omitted" in page and (owner, status) == (self._queue, "running"):
                    return "a workflow is running that the access key may not see"
                for workflow in page["workflows"]:
                    if await self._has_pending_step(owner, workflow):
                        wait = await describe_signals(self._nodes, owner, workflow["workflow"])
                        return wait or f"workflow {workflow['workflow']}:{owner} has steps to come"
                start = f"&start={page['next']}" if "next" in page else None
        return ""

    async def _has_pending_step(self, owner: str, workflow: Mapping[str, Any]) -> bool:
        counts = workflow["steps"]
        # The other branches of a failed workflow continue for as long as they have steps that can run.
        is_moving = workflow["status"] == "running" or counts["enqueued"] or counts["blocked"]
        if not (is_moving and self._queue in workflow["queues"] and (counts["waiting"] or counts["blocked"])):
            return False
        key = (owner, workflow["workflow"], workflow["created"])
        while (start := self._pages.get(key, 0)) is not None:
            page = await read_queue(self._nodes, owner, f"/workflows/{workflow['workflow']}/steps?start={start}")
            if any(
                each.get("queue") == self._queue and each["state"] in ("waiting", "blocked") for each in page["steps"]
            ):
                return True
            self._pages[key] = page.get("next")
        return False
