"""`GET /v1/search`: find queues, messages, workflows, producers and consumers by name, id or key.

Within a single queue, messages can also be found by their content.
"""

import re
from typing import Annotated, Literal, get_args

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from trimaran.api.gateway.message_format import Arguments, Retrying, State, Task
from trimaran.api.gateway.message_options import check_text
from trimaran.api.gateway.submit import authorize_local_read, continue_local_read
from trimaran.api.http.fields import Count, Id, Time, describe
from trimaran.api.http.problem import refused
from trimaran.api.http.request import MESSAGE_ID_MAX, check_existing_name
from trimaran.api.http.times import timestamp
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.parameters import AfterId
from trimaran.api.native.messages.pushed import WEBHOOK_ID, find_by_webhook_id, has_webhook_ids
from trimaran.api.native.messages.tasks import read_summaries
from trimaran.api.native.overview.batches import in_batches
from trimaran.api.native.overview.queue_table import Queues, read_local, visible_queues
from trimaran.api.native.problems.push import visible_targets
from trimaran.api.native.workflows.state import WorkflowSummaryOut, visible_workflows
from trimaran.api.openapi.examples import AT, Example
from trimaran.api.openapi.route import Section
from trimaran.storage.levels import PIPELINES_LEVEL
from trimaran.storage.limits import KEY_BYTES_MAX
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import Kind, ListRegistrations
from trimaran.storage.operations.search import FoundMessage, SearchContent, SearchMessages
from trimaran.storage.operations.workflows.commands import WORKFLOW_ID
from trimaran.storage.operations.workflows.queries import FindWorkflow
from trimaran.storage.rights import Right

FOUND_MAX = 100
"""The maximum number of results of each kind. More than that calls for a narrower search."""
QUERIES_MAX = 400
"""The maximum number of content queries per request, which keeps it under about a second. The client continues."""
WEBHOOK_QUEUES_MAX = 2000
WEBHOOK_PAGES_MAX = 100
"""A search for a webhook id in all queues reads this many pages, divided among them, and at least two of each."""
_Text = Annotated[
    str,
    describe(
        "A message id, QUEUE/ID, a message key, a webhook id, a workflow id, a consumer name, or part of a queue name.",
        minLength=1,
        maxLength=KEY_BYTES_MAX,
    ),
]
_Within = Annotated[
    str,
    describe(
        "Search this queue's bodies, keys and attributes instead. Case is ignored; NAME=VALUE finds a JSON field."
    ),
]
_MESSAGE_REFERENCE = re.compile(r"(?:(?P<queue>[A-Za-z0-9_.-]+)/)?(?P<id>[0-9]{1,16})", re.ASCII)


class FoundMessageOut(msgspec.Struct):
    """A message that matches the search."""

    queue: str
    message_id: Id
    state: Annotated[Literal[State, "gone"], describe("Only a search by webhook id finds a message that is gone.")]
    timestamp: Time
    by: Annotated[
        Literal["id", "key", "consumer", "content", "webhook_id"],
        describe("The part that matched; consumer means its lease holder."),
    ]
    excerpt: Annotated[str, describe("The content around the match.")] | UnsetType = UNSET
    task: Task | UnsetType = UNSET
    task_arguments: Arguments | UnsetType = UNSET
    retrying: Retrying | UnsetType = UNSET


class SearchOut(msgspec.Struct):
    """The results of a search."""

    queues: Annotated[list[str], describe("Queues whose names contain the text.")]
    messages: list[FoundMessageOut]
    producers: Annotated[list[str], describe("Registrations whose id or name contains the text.")]
    consumers: Annotated[list[str], describe("Registrations whose id or name contains the text.")]
    after: Annotated[Count, describe("The last id searched. Pass it back to continue.")] | UnsetType = UNSET
    workflows: Annotated[list[WorkflowSummaryOut], describe("Those with this id, if any.")] | UnsetType = UNSET


@action("GET /v1/search", Right.LOOK)
async def search(call: Call, text: _Text = "", queue: _Within | None = None, after: AfterId = 0) -> SearchOut:
    """Find queues, messages, workflows, producers and consumers, in all queues that the key may see."""
    text = text.strip()
    check_text(text, KEY_BYTES_MAX, "text")
    if queue is not None:
        out = await _search_content(call, queue, text, after)
        await _add_tasks(call, out.messages)
        return out
    part = text.lower()
    visible = await visible_queues(call.request)
    queues = await _find_queues(visible, part)
    found = await _find_messages(call, text) or await _find_pushed(call, visible, part)
    messages = [_message_out(each) for each in found]
    await _add_tasks(call, messages)
    producers, consumers = [await _find_registrations(call, kind, part) for kind in get_args(Kind)]
    return SearchOut(queues, messages, producers, consumers, workflows=await _find_workflows(call, text) or UNSET)


def _message_out(found: FoundMessage) -> FoundMessageOut:
    sent = timestamp(found.sent_ms)
    excerpt = found.excerpt or UNSET
    return FoundMessageOut(found.queue, found.message_id, found.state, sent, found.by, excerpt)  # type: ignore[arg-type]


async def _add_tasks(call: Call, messages: list[FoundMessageOut]) -> None:
    for queue in {each.queue for each in messages}:
        own = [each for each in messages if each.queue == queue]
        summaries = await read_summaries(call.request, queue, [each.message_id for each in own])
        for message in own:
            if message.message_id in summaries:
                _, task = summaries[message.message_id]
                message.task = task.name or UNSET
                message.task_arguments = task.arguments if task.name else UNSET
                message.retrying = task.is_retrying or UNSET


async def _search_content(call: Call, queue: str, text: str, after: int) -> SearchOut:
    check_existing_name(queue, "queue")
    wanted = authorize_local_read(call.request, SearchContent(queue, text, after))
    out = SearchOut([], [], [], [])
    if not after and WEBHOOK_ID.fullmatch(text.lower()) and has_webhook_ids(call.request):
        pushed = await find_by_webhook_id(call.request, queue, text.lower(), QUERIES_MAX)
        out.messages += [_message_out(replace(pushed, excerpt=text))] if pushed else []
    for _ in range(QUERIES_MAX):
        page = (await continue_local_read(call.request, wanted)).outcome
        if isinstance(page, Refused):
            raise refused(page)
        out.messages += map(_message_out, page.messages[: FOUND_MAX - len(out.messages)])
        if len(out.messages) == FOUND_MAX:
            return replace(out, after=out.messages[-1].message_id)
        if page.is_complete:
            return out
        wanted = replace(wanted, after=page.upto)
    return replace(out, after=wanted.after)


async def _find_queues(queues: Queues, part: str) -> list[str]:
    """Return the queue names that contain `part`: exact matches first, then prefixes, then the rest."""
    equal = list[int]()
    beginning = list[int]()
    others = list[int]()
    async for batch in in_batches(queues.containing(part)):
        for index in batch:
            name = queues.lower_names[index]
            (equal if name == part else beginning if name.startswith(part) else others).append(index)
    return [queues.all[index].queue for index in (equal + beginning + others)[:FOUND_MAX]]


async def _find_messages(call: Call, text: str) -> list[FoundMessage]:
    """Find the messages that are leased by a consumer of this name, or that have this key or id."""
    searches = [SearchMessages(text, "consumer"), SearchMessages(text, "key")]
    if not call.may_submit(searches[0]):
        return []  # the key may not read messages
    if (reference := _MESSAGE_REFERENCE.fullmatch(text)) and 0 < int(reference["id"]) <= MESSAGE_ID_MAX:
        searches.append(SearchMessages(text, "id", int(reference["id"]), reference["queue"] or ""))
    found = list[FoundMessage]()
    for wanted in map(call.grant.bound, searches):
        start: int | None = wanted.start
        while start is not None and len(found) < FOUND_MAX:
            page = await read_local(call.request, replace(wanted, start=start))
            found += [each for each in page.messages if call.grant.may(Right.READ, each.queue)]
            start = page.next_start
    return sorted(found[:FOUND_MAX], key=lambda each: each.queue)


async def _find_workflows(call: Call, text: str) -> list[WorkflowSummaryOut]:
    """Find the workflows whose id is given as ID or as ID:QUEUE."""
    workflow_id, colon, queue = text.partition(":")
    if call.router.status().level < PIPELINES_LEVEL or not WORKFLOW_ID.fullmatch(workflow_id):
        return []
    page = (await continue_local_read(call.request, call.grant.bound(FindWorkflow(workflow_id)))).outcome
    found = [] if isinstance(page, Refused) else visible_workflows(call.grant, page).workflows
    return [each for each in found if not colon or queue in each.queues]


async def _find_pushed(call: Call, queues: Queues, text: str) -> list[FoundMessage]:
    """Find a webhook id in the queues with push targets, those with retries first, and in their dead-letter queues."""
    if not (WEBHOOK_ID.fullmatch(text) and has_webhook_ids(call.request)):
        return []
    targets = {each.queue for each in await visible_targets(call.request)}
    pushed = sorted((each for each in queues.all if each.queue in targets), key=lambda each: not each.delayed)
    names = dict.fromkeys(*(each.settings.dead_letter_queue, each.queue) for each in pushed)
    searched = [name for name in names if name and call.grant.may(Right.READ, name)][:WEBHOOK_QUEUES_MAX]
    pages_max = max(2, WEBHOOK_PAGES_MAX // max(1, len(searched)))
    found = [each for name in searched if (each := await find_by_webhook_id(call.request, name, text, pages_max))]
    return [each for each in found if each.state != "gone"] or found


async def _find_registrations(call: Call, kind: Kind, part: str) -> list[str]:
    found = list[str]()
    wanted = call.grant.bound(ListRegistrations(kind))
    while len(found) < FOUND_MAX:
        page = await read_local(call.request, wanted)
        if not page.registrations:
            break
        found += [party.id for party in page.registrations if part in f"{party.id}\n{party.name}".lower()]
        wanted = replace(wanted, after=page.registrations[-1].id)
    return found[:FOUND_MAX]


# Values for the examples.
_FOUND = {"queue": "orders", "message_id": 1, "state": "leased", "timestamp": AT, "by": "key"}

ROUTES = Section.MONITORING.routes(
    search.route,
    Example(
        "/v1/search?text=order%207", response={"queues": [], "messages": [_FOUND], "producers": [], "consumers": []}
    ),
)
