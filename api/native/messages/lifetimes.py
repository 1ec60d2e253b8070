"""Finds the times to live of listed messages. A dead letter's is suspended, so that it has no `expires`."""

from collections.abc import Iterable

from trimaran.api.management.calls import Call
from trimaran.storage.levels import LISTED_LIFETIMES_LEVEL
from trimaran.storage.operations.messages import GetLifetimes, MessageInfo


async def ttls_of(call: Call, queue: str, messages: Iterable[MessageInfo]) -> dict[int, int]:
    """Return the lengths of the messages' own times to live, by id. Below level 14, the result is empty."""
    ids = [each.message_id for each in messages if each.about and (each.about.expires_ms or each.about.dead)]
    if not ids or call.router.level_for(queue) < LISTED_LIFETIMES_LEVEL:
        return {}
    return (await call.run(GetLifetimes(queue, ids))).ttls_ms
