"""The SQS actions on queues."""

from __future__ import annotations

import base64
import re
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from trimaran.api.aws.calls import Call, check_range, invalid, missing, refused
from trimaran.api.aws.errors import AwsError, sqs
from trimaran.api.aws.names import is_queue_name, no_such_queue, queue_of_url
from trimaran.api.aws.sqs import shapes
from trimaran.api.aws.sqs.permissions import with_permission, without_permission
from trimaran.api.aws.sqs.queue_attributes import (
    FIFO,
    STANDARD,
    changed,
    check_attributes,
    check_name,
    chosen,
    dead_letter_target,
    difference,
    sends_dead_letters,
    shown,
    tagged,
)
from trimaran.storage.operations import refusals
from trimaran.storage.operations.queues import (
    DeleteQueue,
    GetQueue,
    ListQueues,
    PurgeQueue,
    PutQueue,
    QueueInfo,
)
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.settings import QueueSettings

LIST_MAX = 1000
"""Maximum number of queues in a response."""
SCAN_MAX = 1000
"""Maximum number of queues that one query scans."""
_TRIES = 5
"""Attempts to change a queue's settings while other requests change them too."""
_PREFIX = re.compile(r"[A-Za-z0-9_.-]*", re.ASCII)


async def create_queue(call: Call, wish: shapes.CreateQueue) -> shapes.QueueUrl:
    """Create a queue, or return the existing one if it has the given attributes."""
    given, name = wish.attributes or {}, wish.queue_name
    fifo = given.get("FifoQueue", "").lower() == "true"
    check_name(name, fifo=fifo)
    checked = check_attributes(given, fifo=fifo)
    settings = tagged(name, changed(name, FIFO if fifo else STANDARD, checked), wish.tags or {})
    found = await _find(call, name)
    if found is None:
        await _check_target(call, given)
        try:
            await call.do(PutQueue(name, settings, only_new=True, pause=call.pauses))
        except AwsError as error:
            if error.shape != "QueueNameExists":
                raise
            found = await _find(call, name)  # a concurrent request created it first
    differs = None if found is None else difference(checked, found)
    if differs is not None:
        said = f"A queue already exists with the same name and a different value for attribute {differs}"
        raise sqs("QueueNameExists", said)
    return shapes.QueueUrl(queue_url=call.place.queue_url(call.base(), name))


async def _find(call: Call, name: str) -> QueueInfo | None:
    try:
        return await _get(call, name)
    except AwsError as error:
        if error.shape != "QueueDoesNotExist":
            raise
        return None


async def _get(call: Call, name: str) -> QueueInfo:
    return (await call.do(GetQueue(name))).outcome


async def _check_target(call: Call, attributes: Mapping[str, str]) -> None:
    """Check that the dead-letter queue exists, as SQS requires. Raises `AwsError`."""
    policy = attributes.get("RedrivePolicy", "")
    target = dead_letter_target(policy)
    if target is not None and await _find(call, target) is None:
        raise invalid(
            f"Value {policy} for parameter RedrivePolicy is invalid. Reason: Dead letter target does not exist."
        )


async def set_queue_attributes(call: Call, wish: shapes.SetQueueAttributes) -> None:
    """Set the given attributes of a queue, and keep the others."""
    name, attributes = queue_of_url(wish.queue_url), wish.attributes
    if not attributes:
        raise missing("Attribute.Name")

    async def make(settings: QueueSettings) -> QueueSettings:
        checked = check_attributes(attributes, fifo=settings.fifo)
        told = changed(name, settings, checked)
        await _check_target(call, attributes)
        return told

    await _change(call, name, make)


async def _change(call: Call, name: str, make: Callable[[QueueSettings], Awaitable[QueueSettings]]) -> None:
    """Update a queue's settings with compare-and-swap, retrying after a concurrent change. Raises `AwsError`."""
    for left in reversed(range(_TRIES)):
        found = await _get(call, name)
        settings = await make(found.settings)
        reply = await call.submit(PutQueue(name, settings, instead_of=found.settings))
        if not isinstance(reply.outcome, Refused):
            return
        if reply.outcome.code != refusals.SETTINGS_CHANGED or not left:
            raise refused(reply.outcome)


async def tag_queue(call: Call, wish: shapes.TagQueue) -> None:
    """Add tags to a queue, replacing those with the same keys."""
    name, tags = queue_of_url(wish.queue_url), wish.tags
    if not tags:
        raise missing("Tags")

    async def make(settings: QueueSettings) -> QueueSettings:
        return tagged(name, settings, settings.tags | tags)

    await _change(call, name, make)


async def untag_queue(call: Call, wish: shapes.UntagQueue) -> None:
    """Remove tags from a queue. Unknown keys are ignored."""
    if not wish.tag_keys:
        raise missing("TagKeys")

    async def make(settings: QueueSettings) -> QueueSettings:
        left = {key: value for key, value in settings.tags.items() if key not in wish.tag_keys}
        return msgspec.structs.replace(settings, tags=left)

    await _change(call, queue_of_url(wish.queue_url), make)


async def list_queue_tags(call: Call, wish: shapes.ListQueueTags) -> shapes.QueueTags:
    """Return a queue's tags."""
    found = await _get(call, queue_of_url(wish.queue_url))
    return shapes.QueueTags(tags=found.settings.tags or None)


async def add_permission(call: Call, wish: shapes.AddPermission) -> None:
    """Add a statement to the queue's policy."""
    name = queue_of_url(wish.queue_url)
    arn = call.place.at(wish.queue_url).queue_arn(name)

    async def make(settings: QueueSettings) -> QueueSettings:
        policy = settings.sqs.get("Policy", "")
        told = with_permission(policy, arn, wish.label, wish.account_ids, wish.actions)
        return changed(name, settings, check_attributes({"Policy": told}, fifo=settings.fifo))

    await _change(call, name, make)


async def remove_permission(call: Call, wish: shapes.RemovePermission) -> None:
    """Remove a statement from the queue's policy."""
    name = queue_of_url(wish.queue_url)
    arn = call.place.at(wish.queue_url).queue_arn(name)

    async def make(settings: QueueSettings) -> QueueSettings:
        told = without_permission(settings.sqs.get("Policy", ""), arn, wish.label)
        return changed(name, settings, {"Policy": told})

    await _change(call, name, make)


async def get_queue_url(call: Call, wish: shapes.GetQueueUrl) -> shapes.QueueUrl:
    """Return a queue's URL."""
    if not is_queue_name(wish.queue_name):
        raise no_such_queue()
    await _get(call, wish.queue_name)
    place = call.place.at(f"/{wish.queue_owner_account_id}/{wish.queue_name}")
    return shapes.QueueUrl(queue_url=place.queue_url(call.base(), wish.queue_name))


async def list_queues(call: Call, wish: shapes.ListQueues) -> shapes.QueueUrls:
    """List the queues with a name prefix, sorted by name. The list is paginated if `MaxResults` is set."""
    prefix, most = wish.queue_name_prefix or "", _most(wish.max_results)
    names: list[str] = []
    if _PREFIX.fullmatch(prefix):  # otherwise no queue name can match
        after = _read_token(wish.next_token) if wish.next_token else _just_before(prefix)
        infos = await _list(call, after, most + 1)
        names = [info.queue for info in infos if info.queue.startswith(prefix)]
    (page, token), base = _page(names, most, wish.max_results), call.base()
    return shapes.QueueUrls(queue_urls=[call.place.queue_url(base, name) for name in page] or None, next_token=token)


async def list_dead_letter_source_queues(call: Call, wish: shapes.ListDeadLetterSourceQueues) -> shapes.SourceQueueUrls:
    """List the source queues of a dead-letter queue, sorted by name. The list is paginated if `MaxResults` is set."""
    name, most = queue_of_url(wish.queue_url), _most(wish.max_results)
    await _get(call, name)
    names: list[str] = []
    after: str | None = _read_token(wish.next_token) if wish.next_token else ""
    while after is not None and len(names) <= most:
        infos = await _list(call, after, SCAN_MAX)
        names += [info.queue for info in infos if sends_dead_letters(info, name)]
        after = infos[-1].queue if len(infos) == SCAN_MAX else None
    (page, token), base, place = _page(names, most, wish.max_results), call.base(), call.place.at(wish.queue_url)
    return shapes.SourceQueueUrls(queue_urls=[place.queue_url(base, each) for each in page], next_token=token)


def _most(max_results: int | None) -> int:
    reason = f"MaxResults must be an integer between 1 and {LIST_MAX}."
    check_range(max_results, "MaxResults", 1, LIST_MAX, reason)
    return max_results or LIST_MAX


async def _list(call: Call, after: str, limit: int) -> list[QueueInfo]:
    """Return up to `limit` queues whose names sort after `after`."""
    queues: list[QueueInfo] = []
    while len(queues) < limit:
        outcome = (await call.do(ListQueues(after, limit - len(queues)))).outcome
        if not outcome.queues:
            break
        queues += outcome.queues
        after = queues[-1].queue
    return queues


def _page(names: list[str], most: int, max_results: int | None) -> tuple[list[str], str | None]:
    """Return a page of names and its `NextToken`. As in SQS, there is a token only if `MaxResults` is set."""
    page = names[:most]
    more = max_results is not None and len(names) > most
    return page, base64.urlsafe_b64encode(page[-1].encode()).decode() if more else None


def _just_before(prefix: str) -> str:
    """Return a string that sorts immediately before all names with this prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) - 1) + "\x7f" if prefix else ""


def _read_token(token: str) -> str:
    try:
        return base64.urlsafe_b64decode(token).decode("ascii")
    except ValueError:
        raise invalid("Invalid or expired next token.") from None


async def get_queue_attributes(call: Call, wish: shapes.GetQueueAttributes) -> shapes.QueueAttributes:
    """Return the requested attributes of a queue."""
    found = await _get(call, queue_of_url(wish.queue_url))
    attributes = shown(found, call.place.at(wish.queue_url))
    return shapes.QueueAttributes(attributes=chosen(wish.attribute_names or [], attributes) or None)


async def purge_queue(call: Call, wish: shapes.PurgeQueue) -> None:
    """Delete all messages of a queue immediately. SQS allows this once per minute."""
    name = queue_of_url(wish.queue_url)
    outcome = (await call.submit(PurgeQueue(name, call.pauses), once=call.once(name))).outcome
    if isinstance(outcome, Refused):
        if outcome.code != refusals.QUEUE_PURGED_RECENTLY:
            raise refused(outcome)
        raise sqs("PurgeQueueInProgress", f"Only one PurgeQueue operation on {name} is allowed every 60 seconds.")


async def delete_queue(call: Call, wish: shapes.DeleteQueue) -> None:
    """Delete a queue. SQS blocks its name for a minute afterwards."""
    name = queue_of_url(wish.queue_url)
    await call.do(DeleteQueue(name, call.pauses), once=call.once(name))
