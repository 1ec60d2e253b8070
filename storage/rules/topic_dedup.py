"""Deduplication by fifo topics, from level 8 on.

A fifo topic stores each dedup id for `TOPIC_DEDUP_MS`. Ids are compared within the topic, or within the message's group
if the label `SCOPE_LABEL` selects that. A message with a stored id is a *repeat*. It reaches no queue, and the
publisher gets the original's id.
"""

from hashlib import blake2b
from typing import NamedTuple

from trimaran.storage import keys, records
from trimaran.storage.levels import TOPIC_DEDUP_LEVEL
from trimaran.storage.limits import PUBLISH_COPIES_MAX, TOPIC_DEDUP_MS
from trimaran.storage.operations.publish import Publish, Repeat
from trimaran.storage.operations.topics import GROUP_SCOPE, SCOPE_LABEL
from trimaran.storage.records import Original, Placed, Routed, Routes, Topic
from trimaran.storage.rules.batches import Batch
from trimaran.storage.work import identifiers
from trimaran.storage.work.unit_of_work import UnitOfWork


class DedupResult(NamedTuple):
    """The messages of a publish that have a dedup id: the repeats, and the new ones by the digest of their id."""

    repeats: list[Repeat]
    new: dict[bytes, Original]


def find_repeats(work: UnitOfWork, topic: Topic, operation: Publish, batches: list[Batch]) -> DedupResult:
    """Find the messages that repeat an earlier one, of this publish or of another."""
    found = DedupResult([], {})
    if work.level < TOPIC_DEDUP_LEVEL or not topic.fifo:
        return found
    by_group = topic.labels.get(SCOPE_LABEL) == GROUP_SCOPE
    for batch in batches:
        if not batch.options.dedup_id:
            continue
        scope = batch.options.group.encode() if by_group else b""
        digest = blake2b(bytes((len(scope),)) + scope + batch.options.dedup_id.encode(), digest_size=16).digest()
        original = found.new.get(digest) or _remembered(work, topic.number, digest)[1]
        for position in range(batch.first, batch.first + batch.count):
            if original is None or original.at_ms + TOPIC_DEDUP_MS <= work.now_ms:
                external_id = operation.external_ids[position] if operation.external_ids else ""
                original = found.new[digest] = Original(topic.next_id + position, work.now_ms, external_id)
            else:
                found.repeats.append(Repeat(position, original))
    return found


def _remembered(work: UnitOfWork, number: int, digest: bytes) -> tuple[bytes, Original | None]:
    """Return the stored form of a digest, and the message that was published with it, if there is one."""
    found = identifiers.find(work.state, work.now_ms, keys.topic_dedup_key(number, b""), digest)
    return (b"", None) if found is None else (found[0], records.decode_original(found[1]))


def remember(work: UnitOfWork, topic: Topic, new: dict[bytes, Original]) -> None:
    """Store the dedup ids of published messages. A topic has one timer as long as it stores any."""
    number = topic.number
    if new and work.state.first(keys.topic_dedup_age_prefix(number)) is None:
        work.set_timer(work.now_ms + TOPIC_DEDUP_MS, keys.TIMER_TOPIC_DEDUP, keys.u32(number))
    for digest, original in new.items():
        stored, outdated = _remembered(work, number, digest)
        if outdated is not None:
            work.state.delete(keys.topic_dedup_age_key(number, outdated.at_ms, stored))
            identifiers.delete(work.state, keys.topic_dedup_key(number, stored))
        (stored,) = identifiers.stored_forms(work.state, digest)
        identifiers.add(work, keys.topic_dedup_key(number, stored), records.encode(original), TOPIC_DEDUP_MS)
        work.state.put(keys.topic_dedup_age_key(number, original.at_ms, stored), keys.PRESENT)


def topic_dedups_due(work: UnitOfWork, number: int, steps_max: int) -> int:
    """Delete the dedup ids whose window has ended, even if the topic was deleted. Returns the steps done."""
    steps = 0
    while (oldest := work.state.first(keys.topic_dedup_age_prefix(number))) is not None:
        at_ms, digest = keys.read_topic_dedup_age(oldest[0])
        if at_ms + TOPIC_DEDUP_MS > work.now_ms or steps == steps_max:
            work.set_timer(at_ms + TOPIC_DEDUP_MS, keys.TIMER_TOPIC_DEDUP, keys.u32(number))
            break
        work.state.delete(oldest[0])
        identifiers.delete(work.state, keys.topic_dedup_key(number, digest))
        steps += 1
    return steps


def routes_of_originals(work: UnitOfWork, topic: Topic, repeats: list[Repeat], current: Routes) -> list[Routed]:
    """List for each repeat the queues that received its original. `current` has the routes of this publish.

    The result is only informational, so its cost is bounded: repeats beyond `PUBLISH_COPIES_MAX` steps get no routes.
    """
    routed: list[Routed] = []
    steps = 0
    for repeat in repeats:
        message_id = repeat.original.message_id
        first_id = topic.next_id
        routes = current
        if message_id < first_id:
            found = work.state.floor(keys.routes_prefix(topic.number), keys.u64(message_id))
            if found is None:
                continue
            first_id = keys.read_u64(found[0][5:])
            routes = records.decode_routes(found[1])
        for route in routes.routed:
            steps += len(route.placed)
            for placed in route.placed:
                if 0 <= (offset := message_id - first_id - placed.first) < placed.count:
                    copy = Placed(repeat.position, 1, placed.message_id + offset, duplicate=True)
                    routed.append(Routed(route.subscription, route.queue, [copy]))
        if steps >= PUBLISH_COPIES_MAX:
            break
    return routed
