"""`GET /v1/problems`: what is wrong, worst first, since when, and what to do.

It is one function: the console, `trimaran doctor`, `/readyz?verbose=1` and the metric `trimaran_problems` tell it, too.
What is wrong with the cluster `cluster.client.problems` finds, and what with the queues is found here.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from operator import attrgetter
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Count, Time, said
from trimaran.api.http.request import answer
from trimaran.api.http.times import timestamp
from trimaran.api.native.submit import CLIENT
from trimaran.api.openapi.route import Route
from trimaran.api.overview.queue_table import Queues, visible_queues
from trimaran.api.overview.turns import in_turns
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.problems import Finding, Severity, sort_by_severity
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.settings import MINUTE_MS

WAITS_MS = 15 * MINUTE_MS
"""A message that has been ready for so long waits too long. The alert TrimaranQueueOld has the same limit."""
_GIVEN_UP = "See why. When the cause is gone, give them another chance."
LOOK_S = 1.0
"""How much later than it began a problem may be noticed."""
ALIKE_MAX = 10
"""Problems of one kind that are told: a thousand queues that nobody serves must not hide the one that is full."""


class ProblemFoundOut(msgspec.Struct, kw_only=True):
    """Something that is wrong, or is about to be."""

    code: str
    severity: Annotated[
        Severity,
        said(
            "critical: somebody is not served. warning: one more failure, or some hours, and it is critical. "
            "note: good to know."
        ),
    ]
    what: str
    remedy: str
    command: Annotated[str, said("It helps, or tells more.")] | UnsetType = UNSET
    since: Annotated[Time, said("Left out if it is not known.")] | UnsetType = UNSET
    node: str | UnsetType = UNSET
    queue: str | UnsetType = UNSET


class ProblemsOut(msgspec.Struct):
    """The problems, worst first; none if all is well."""

    problems: list[ProblemFoundOut]
    more: Annotated[dict[str, Count], said("So many others of a code are not told here.")]


async def dead_letters(queues: Queues) -> dict[str, int]:
    """Count the messages that were given up, by the queue that holds them."""
    return {
        queue.queue: count
        async for some in in_turns(await _suspects(queues))
        for queue in some
        if (count := queue.dead + (_held(queue) if queue.queue in queues.sources else 0))
    }


async def _suspects(queues: Queues) -> list[QueueInfo]:
    """List the queues that may have any other problem than that their messages wait."""
    both = chain(queues.at_risk, filter(None, map(queues.by_name.get, queues.sources)))
    return list({queue.queue: queue async for some in in_turns(both) for queue in some}.values())


def _held(queue: QueueInfo) -> int:
    return queue.ready + queue.leased + queue.delayed


def problems_of(queues: Queues, name: str, now_ms: int) -> list[Finding]:
    """Find all that is wrong with one of the queues."""
    own = [queues.by_name[name]] if name in queues.by_name else []
    return sort_by_severity([*map(_waiting, _overdue(queues, own, now_ms)), *_other_problems(queues, own)])


async def queue_problems(queues: Queues, now_ms: int) -> tuple[list[Finding], int]:
    """Find queues that refuse messages, whose messages wait too long, or were given up.

    When consumers fail, messages wait in all queues at once. So only the worst of these are put into words, and the
    number of the others is returned beside.
    """
    worst, count = list[QueueInfo](), 0
    async for some in in_turns(queues.all):
        if overdue := _overdue(queues, some, now_ms):
            worst, count = sorted(worst + overdue, key=attrgetter("oldest_ms"))[:ALIKE_MAX], count + len(overdue)
    others = [found async for some in in_turns(await _suspects(queues)) for found in _other_problems(queues, some)]
    return [*map(_waiting, worst), *others], count - len(worst)


def _overdue(queues: Queues, some: list[QueueInfo], now_ms: int) -> list[QueueInfo]:
    """Choose those whose messages wait too long. In a dead-letter queue they are meant to wait."""
    before_ms = now_ms - WAITS_MS
    return [queue for queue in some if 0 < queue.oldest_ms < before_ms and queue.queue not in queues.sources]


def _other_problems(queues: Queues, some: list[QueueInfo]) -> Iterator[Finding]:
    """Find what else is wrong with some of the queues. `_suspects` must list all for which it can find anything."""
    for queue in some:
        name, held = queue.queue, _held(queue)
        if full := _full(queue, held + queue.dead):
            what = f"{name} is full and refuses messages: it holds its {full} of {getattr(queue.settings, full):,}"
            remedy = "Have its consumers catch up, purge it, or raise the limit."
            command = f"trimaran queues set {name} {full}=…"
            yield Finding("queue-full", "critical", what, remedy, command, queue=name)
        if name in queues.sources and held:
            consumers = _names(queues.sources[name])
            what = f"{held:,} {_messages(held)} in {name}, given up by the consumers of {consumers}"
            yield Finding(
                "dead-letters", "warning", what, _GIVEN_UP, _reasons(name), queue=name, since_ms=queue.oldest_ms
            )
        if queue.dead:
            what = f"{queue.dead:,} {_messages(queue.dead)} in {name}, given up by its consumers"
            yield Finding("dead-letters", "warning", what, _GIVEN_UP, _reasons(name), queue=name)
        target = queue.settings.dead_letter_queue
        if target is not None and target not in queues.by_name:
            what = f"The dead-letter queue of {name} does not exist, or you may not see it: {target}"
            remedy = "Create it: until then, what is given up stays where it is, dead."
            yield Finding("no-dead-letter-queue", "note", what, remedy, f"trimaran queues create {target}", queue=name)


def _full(queue: QueueInfo, held: int) -> str:
    """The limit that the queue has come to, if it refuses messages because of it."""
    settings = queue.settings
    if settings.overflow != "reject":
        return ""
    if 0 < settings.messages_max <= held:
        return "messages_max"
    return "bytes_max" if 0 < settings.bytes_max <= queue.bytes else ""


def _waiting(queue: QueueInfo) -> Finding:
    name, what = queue.queue, f"{queue.ready:,} {_messages(queue.ready)} in {queue.queue}, ready to be taken"
    if queue.leased:
        what += f": its consumers work on {queue.leased:,}, and do not keep up"
        remedy, command = "Start more consumers, or have them receive and ack in batches.", ""
    else:
        what += ", and nobody takes any"
        remedy, command = (
            "Start its consumers. If they run, ask a message why it waits.",
            f"trimaran message list {name}",
        )
    return Finding("queue-waits", "warning", what, remedy, command, queue=name, since_ms=queue.oldest_ms)


def _reasons(queue: str) -> str:
    return f"trimaran redrive reasons {queue}"


def _messages(count: int) -> str:
    return "message is" if count == 1 else "messages are"


def _names(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} others" if len(names) > 3 else "")


class Problems:
    """The worst problems of each kind, and how many there are."""

    def __init__(self, found: list[Finding]) -> None:
        self.worst: list[Finding] = []
        self.counts: Counter[tuple[str, Severity]] = Counter()
        """By code and severity."""
        self.add(found)

    def add(self, found: list[Finding]) -> None:
        """Count these, and keep those that are among the worst."""
        self.counts.update((each.code, each.severity) for each in found)
        ranked, alike = sort_by_severity(self.worst + found), Counter[str]()
        self.worst = []
        for each in ranked:
            alike[each.code] += 1
            if alike[each.code] <= ALIKE_MAX:
                self.worst.append(each)

    @property
    def more(self) -> dict[str, int]:
        """The number of those that were not kept, by code."""
        alike = Counter[str]()
        for (code, _), count in self.counts.items():
            alike[code] += count
        return {code: count - ALIKE_MAX for code, count in alike.items() if count > ALIKE_MAX}


async def find_problems(request: web.Request) -> Problems:
    """Find all that is wrong and that the request's key may know. Raises `Problem`."""
    try:
        queues = await visible_queues(request)
    except ClusterError as error:
        return without_queues(request.config_dict[CLIENT], error)
    problems = Problems(request.config_dict[CLIENT].problems())
    found, more_waiting = await queue_problems(queues, time.time_ns() // 1_000_000)
    async for some in in_turns(found):
        problems.add(some)
    if more_waiting:
        problems.counts["queue-waits", "warning"] += more_waiting
    return problems


def without_queues(client: ClusterClient, error: ClusterError) -> Problems:
    """List what is wrong when the node's replica does not answer."""
    remedy = "Ask another node, or wait: GET /readyz?verbose=1 says what this one lacks."
    unknown = Finding("queues-unknown", "note", f"Queues cannot be looked at here: {error.detail}", remedy)
    return Problems([*client.problems(), unknown])


async def keep_dates(client: ClusterClient) -> None:
    """Look again and again, so that it is known since when something is wrong, though nobody asked."""
    while True:
        client.problems()
        await asyncio.sleep(LOOK_S)


def problem_out(found: Finding) -> ProblemFoundOut:
    """A finding as HTTP tells it."""
    since = timestamp(found.since_ms) if found.since_ms else UNSET
    return ProblemFoundOut(
        code=found.code,
        severity=found.severity,
        what=found.what,
        remedy=found.remedy,
        command=found.command or UNSET,
        since=since,
        node=found.node or UNSET,
        queue=found.queue or UNSET,
    )


async def get_problems(request: web.Request) -> web.Response:
    """List what is wrong, worst first, since when, and what to do."""
    problems = await find_problems(request)
    return answer(request, ProblemsOut([problem_out(found) for found in problems.worst], problems.more))


ROUTES = (Route("GET", "/v1/problems", get_problems, Right.OBSERVE, None, {200: ProblemsOut}),)
