"""Finds the resources that are stopped, and the subscriptions that miss messages."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from trimaran.api.access.authentication import GRANT
from trimaran.api.gateway.submit import router_of
from trimaran.api.native.overview.queue_table import Cached
from trimaran.api.native.stops import cause_of
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.router import SIDE_TIMEOUT_MS, ShardRouter
from trimaran.cluster.diagnosis.problems import Finding, finding
from trimaran.storage.base.wording import counted
from trimaran.storage.levels import STOP_PREVIEWS_LEVEL
from trimaran.storage.operations.authorities import (
    FindInterruptions,
    Interruption,
    Interruptions,
    InterruptionWithHeld,
    PreviewStops,
)
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.owners import kind_of, name_of
from trimaran.storage.rights import Right

INTERRUPTIONS = web.AppKey("interruptions", Cached[list[Interruption]])
_PRESENT = FindInterruptions()
_KINDS = {
    "subscription": ("subscription {1} of the topic {0}", "trimaran topics unsubscribe {0} {1}"),
    "schedule": ("schedule {0}", "trimaran schedules delete {0}"),
    "push": ("push target of {0}", "trimaran push delete {0}"),
    "queue": ("dead-letter setting of {0}", "trimaran queues set {0} dead_letter_queue=null"),
}
"""For each kind of resource: its description, and the command that deletes it."""


async def read_interruptions(
    ask: Callable[[Any], Awaitable[Outcome]], query: FindInterruptions | PreviewStops = _PRESENT
) -> list[Interruption]:
    """Read all pages of one shard. Raises `ClusterError`."""
    found = list[Interruption]()
    after: bytes | None = b""
    while after is not None and isinstance(page := await ask(replace(query, after=after)), Interruptions):
        found += page.found
        after = page.after
    return found


async def interruption_problems(request: web.Request) -> list[Finding]:
    """Return the findings that the request's key may see, as recently read from this node. Raises `ClusterError`."""
    # A list shows only the first findings of a code, so those that lose messages come first.
    found = sorted(await _recent(request), key=lambda each: -each.missed)
    may = request[GRANT].may
    return [describe(each) for each in found if may(Right.LOOK, name_of(each.resource), kind_of(each.resource))]


async def stopped_resources(request: web.Request, only: str = "") -> dict[str, Interruption]:
    """Return the stopped resources, as recently read from this node. If its replica is down, none is known.

    A caller that needs just one resource names it in `only`, so that the others need not be examined.
    """
    router = router_of(request)
    try:
        if only and router.level_for(name := name_of(only)) >= STOP_PREVIEWS_LEVEL:
            found = await _read_locally(router, [router.routes.shard_of(name)], FindInterruptions(only=only))
        else:
            found = await _recent(request)
    except ClusterError:
        return {}
    return {each.resource: each for each in found if each.cause != "missed"}


async def _recent(request: web.Request) -> list[Interruption]:
    router = router_of(request)
    return await request.config_dict[INTERRUPTIONS].get(
        partial(_read_locally, router, router.resource_shards, _PRESENT)
    )


async def _read_locally(router: ShardRouter, shards: Sequence[int], first: FindInterruptions) -> list[Interruption]:
    async def ask(shard: int, query: FindInterruptions) -> Outcome:
        try:
            outcome: Outcome = (await router.read_local_in(shard, query, timeout_ms=SIDE_TIMEOUT_MS)).outcome
        except ClusterError:
            if not shard:
                raise
            return Interruptions([])  # a data shard that does not respond has a finding of its own
        return outcome

    return [*await read_interruptions(partial(ask, shard), first) for shard in shards]


def describe(interruption: Interruption) -> Finding:
    """Return the finding for an interruption."""
    resource = interruption.resource
    kind, *names = resource.split(":")
    subject, deletion = (each.format(*names) for each in _KINDS[kind])
    missed = f"has missed {counted(interruption.missed, 'message')}"
    if interruption.cause == "missed":
        what = f"The {subject} {missed} that the queue {interruption.queue} could not take"
        return finding("subscription-missed-messages", what, resource=resource)
    what = f"The {subject} is stopped: {cause_of(interruption)}"
    if isinstance(interruption, InterruptionWithHeld) and interruption.held:
        what += f". It holds {counted(interruption.held, 'message')} until it runs again"
    if interruption.missed:
        what += f". It {missed}, because of its queue's limits"
    return finding("resource-stopped", what, resource=resource, deletion=deletion)
