"""`GET /v1/search`: queues, messages, producers and consumers by what one has in hand: a name, an id, a key."""

from __future__ import annotations

import re
from typing import Annotated, Literal, get_args

import msgspec
from aiohttp import web

from trimaran.api.access.authentication import GRANT
from trimaran.api.access.rights import Right
from trimaran.api.http.fields import Id, Time, said
from trimaran.api.http.request import MESSAGE_ID_MAX, answer
from trimaran.api.http.times import timestamp
from trimaran.api.native.message_format import State
from trimaran.api.native.message_options import check_text
from trimaran.api.native.submit import look_on
from trimaran.api.openapi.route import Route, in_query
from trimaran.api.overview.queue_table import visible_queues
from trimaran.storage.limits import KEY_BYTES_MAX
from trimaran.storage.operations.parties import Kind, ListParties, PartyList
from trimaran.storage.operations.search import FoundMessage, MessagesFound, SearchMessages

FOUND_MAX = 100
"""Of each kind: who finds more searches for something else."""
_PLACE = re.compile(r"(?:(?P<queue>[A-Za-z0-9_.-]+)/)?(?P<id>[0-9]{1,16})", re.ASCII)


class FoundMessageOut(msgspec.Struct):
    """A message that was found."""

    queue: str
    message_id: Id
    state: State
    timestamp: Time
    by: Annotated[Literal["id", "key", "consumer"], said("Whether this is its id, its key, or who holds it.")]


class SearchOut(msgspec.Struct):
    """What was found."""

    queues: Annotated[list[str], said("Whose names contain the text.")]
    messages: list[FoundMessageOut]
    producers: Annotated[list[str], said("Registered ones whose ids contain the text.")]
    consumers: Annotated[list[str], said("Registered ones whose ids contain the text.")]


async def search(request: web.Request) -> web.Response:
    """Find queues, messages, producers and consumers, in all queues that the key may see."""
    text = request.query.get("text", "").strip()
    check_text(text, KEY_BYTES_MAX, "text")
    part = text.lower()
    queues = [queue.queue for queue in await visible_queues(request) if part in queue.queue.lower()]
    queues.sort(key=lambda name: (name.lower() != part, not name.lower().startswith(part)))
    messages = [
        FoundMessageOut(each.queue, each.message_id, each.state, timestamp(each.sent_ms), each.by)  # type: ignore[arg-type]
        for each in await _find_messages(request, text)
    ]
    parties = [await _find_parties(request, kind, part) for kind in get_args(Kind)]
    return answer(request, SearchOut(queues[:FOUND_MAX], messages, *parties))


async def _find_messages(request: web.Request, text: str) -> list[FoundMessage]:
    """Messages with this id or key, and those that a consumer of this name holds."""
    place = _PLACE.fullmatch(text)
    message_id, only_in = (int(place["id"]), place["queue"]) if place is not None else (0, None)
    wanted = SearchMessages(text, message_id if message_id <= MESSAGE_ID_MAX else 0)
    if request[GRANT].missing(wanted) is not None:
        return []  # who only sends sees no messages
    found, wanted = list[FoundMessage](), request[GRANT].bound(wanted)
    while len(found) < FOUND_MAX:
        look = (await look_on(request, wanted)).outcome
        assert isinstance(look, MessagesFound)
        found += [each for each in look.messages if each.by != "id" or only_in in (None, each.queue)]
        if look.is_complete:
            break
        wanted = msgspec.structs.replace(wanted, after=look.upto)
    return found[:FOUND_MAX]


async def _find_parties(request: web.Request, kind: Kind, part: str) -> list[str]:
    found, wanted = list[str](), request[GRANT].bound(ListParties(kind))
    while len(found) < FOUND_MAX:
        page = (await look_on(request, wanted)).outcome
        assert isinstance(page, PartyList)
        if not page.parties:
            break
        found += [party.id for party in page.parties if part in f"{party.id}\n{party.name}".lower()]
        wanted = msgspec.structs.replace(wanted, after=page.parties[-1].id)
    return found[:FOUND_MAX]


_TEXT = in_query(
    "text",
    {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
    "An id of a message, QUEUE/ID, a message's key, a consumer, or part of the name of a queue.",
)
ROUTES = (Route("GET", "/v1/search", search, Right.LOOK, None, {200: SearchOut}, [_TEXT]),)
