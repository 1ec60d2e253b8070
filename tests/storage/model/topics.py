"""Topics and subscriptions in the naive model."""

import copy
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from tests.storage.model import references
from tests.storage.model.push import MARK, PENDING
from trimaran.storage.limits import TOPIC_DEDUP_MS
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.publish import Publish, Published, PublishedWithRepeats, Repeat
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, Sent, SentRun
from trimaran.storage.operations.topics import DeleteSubscription, DeleteTopic, PutSubscription, PutTopic, TopicPut
from trimaran.storage.options import Options, Run
from trimaran.storage.records import Original, Placed, Routed
from trimaran.storage.rules.dead_copies import REASONS

if TYPE_CHECKING:
    from tests.storage.model.naive import Naive
    from tests.storage.model.state import Body, Queue


@dataclass
class Topic:
    fifo: bool
    created_ms: int
    next_id: int = 1
    earlier_ids: int = 0
    """How many ids the deleted topics of the same name have used."""
    unrouted: int = 0
    duplicates: int = 0
    subscriptions: dict[str, PutSubscription] = field(default_factory=dict)
    needs_queue: dict[str, bool] = field(default_factory=dict)
    labels: dict[str, str] = field(default_factory=dict)
    versions: dict[str, int] = field(default_factory=dict)
    """The versions of the subscriptions, as the rules report them."""
    routes: list[tuple[int, int, list[Routed]]] = field(default_factory=list)
    """(id, time, routes) of each message."""
    originals: dict[tuple[str, str], Original] = field(default_factory=dict)
    """(group or nothing, dedup id) → the last message that was published with it."""


class Copies(NamedTuple):
    """The messages of a publish that one subscription gets, by their positions in `wishes` and `form`."""

    topic: Topic
    topic_name: str
    subscription: PutSubscription
    positions: list[int]
    wishes: list[Options]
    form: list[Body]


@dataclass
class Topics:
    """The topics, by name."""

    model: Naive
    known: dict[str, Topic] = field(default_factory=dict)

    def do(
        self,
        operation: PutTopic | DeleteTopic | PutSubscription | DeleteSubscription | Publish,
        bodies: list[Body],
    ) -> Outcome:
        if isinstance(operation, PutTopic):
            return self.put(operation)
        topic = self.known.get(operation.topic)
        return Refused(refusals.TOPIC_NOT_FOUND) if topic is None else self.at(topic, operation, bodies)

    def put(self, operation: PutTopic) -> Outcome:
        topic = self.known.get(operation.topic)
        if topic is not None and topic.fifo != operation.fifo:
            return Refused(refusals.TOPIC_FIXED)
        if topic is None and operation.when == "there":
            return Refused(refusals.TOPIC_NOT_FOUND)
        if topic is not None and operation.when == "new":
            return TopicPut(False, False)
        for name, text in operation.expected_labels.items():
            if (topic.labels.get(name, "") if topic else "") != text:
                return Refused(refusals.SETTINGS_CHANGED)
        used = self.model.used_ids.get(f"topics/{operation.topic}", 0)
        mine = self.known.setdefault(
            operation.topic, Topic(operation.fifo, self.model.now_ms, self.model.restores.first_id + used, used)
        )
        before = dict(mine.labels)
        for name, text in operation.labels.items():
            mine.labels.pop(name, None)
            if text:
                mine.labels[name] = text
        return TopicPut(topic is None, topic is None or mine.labels != before)

    def at(
        self, topic: Topic, operation: DeleteTopic | PutSubscription | DeleteSubscription | Publish, bodies: list[Body]
    ) -> Outcome:
        match operation:
            case DeleteTopic():
                del self.known[operation.topic]
                if self.model.level >= 13:
                    self.model.used_ids[f"topics/{operation.topic}"] = topic.next_id - self.model.restores.first_id
                for subscription in topic.subscriptions.values():
                    self.model.push.unsubscribed(subscription)
                references.deleted(self.model, f"topic:{operation.topic}")
                return Done()
            case DeleteSubscription():
                if operation.name not in topic.subscriptions:
                    return Refused(refusals.SUBSCRIPTION_NOT_FOUND)
                if is_foreign(topic.subscriptions[operation.name], operation.patterns):
                    return Refused(refusals.SUBSCRIPTION_FORBIDDEN)
                self.model.push.unsubscribed(topic.subscriptions.pop(operation.name))
                return Done()
            case PutSubscription():
                queue, old = self.model.queues.get(operation.queue), topic.subscriptions.get(operation.name)
                if queue is None and not operation.early:
                    return Refused(refusals.QUEUE_NOT_FOUND)
                if queue is not None and self.destination(topic, operation.queue) is None:
                    return Refused(refusals.TOPIC_KIND)
                if old is not None and is_foreign(old, operation.patterns):
                    return Refused(refusals.SUBSCRIPTION_FORBIDDEN)
                if old is not None and MARK in old.queue:
                    return Refused(refusals.MANAGED_BY_SNS)
                if operation.instead_of != -1 and operation.instead_of != topic.versions.get(operation.name, 0):
                    return Refused(refusals.SUBSCRIPTION_CHANGED)
                new = topic.subscriptions[operation.name] = msgspec.structs.replace(
                    operation, instead_of=-1, early=False, by_program=False, patterns=[], needs_queue=False
                )
                is_lasting = queue is not None and not queue.settings.delete_unused_after_ms
                topic.needs_queue[operation.name] = operation.needs_queue and is_lasting
                return TopicPut(old is None, old != new)
            case Publish():
                return self.publish(topic, operation, bodies)

    def publish(self, topic: Topic, operation: Publish, bodies: list[Body]) -> Outcome:
        """Send to each queue in turn, and restore a copy of the previous state if one refuses."""
        if any(topic.labels.get(name, "") != text for name, text in operation.assumed_labels.items()):
            return Refused(refusals.SETTINGS_CHANGED)
        count = operation.count
        requests = [run.options for run in operation.runs for _ in range(run.count)] or [Options()] * count
        keys = operation.routing_keys or [""] * count
        forms = [bodies[:count], bodies[-count:]]
        for position, params in enumerate(requests):
            if topic.fifo and not params.group:
                return Refused(refusals.GROUP_REQUIRED, 0, position)
        originals, repeats = self.repeats(topic, operation, requests)
        matches = {
            name: [
                position
                for position in range(count)
                if position not in repeats
                and fits(subscription.pattern.split("."), keys[position].split(".") if keys[position] else [])
                and (not subscription.filter or b"\xa1x" in bodies[position][1])
            ]
            for name, subscription in topic.subscriptions.items()
        }
        for name, subscription in sorted(topic.subscriptions.items()):
            has_queue = any(
                self.destination(topic, each) for each in (subscription.queue, subscription.dead_letter_queue)
            )
            is_needed = topic.needs_queue.get(name) and self.model.level == 13
            if matches[name] and is_needed and not (has_queue or operation.skips_missing_queues):
                return Refused(refusals.SUBSCRIBED_QUEUE_MISSING, detail=name, queue=subscription.queue)
        before, seen, routed = copy.deepcopy(self.model.queues), dict(self.model.registrations.known), []
        given_up, links = self.model.given_up, self.model.links.pairs
        served: set[tuple[str, int]] = set()
        for name, subscription in sorted(topic.subscriptions.items()):
            if MARK in subscription.queue and subscription.pattern == PENDING:
                continue
            queue, instead = (
                self.destination(topic, each) for each in (subscription.queue, subscription.dead_letter_queue)
            )
            form = forms[subscription.enveloped]
            wanted = [each for each in matches[name] if queue is None or (subscription.queue, each) not in served]
            refused = wanted if queue is None else []
            if queue is not None:
                served |= {(subscription.queue, position) for position in wanted}
                if instead is not None:
                    refused = [each for each in wanted if len(form[each][0]) > queue.settings.body_bytes_max]
            cause = refusals.QUEUE_NOT_FOUND if queue is None else refusals.BODY_TOO_LARGE
            takers = [(queue, [each for each in wanted if each not in refused], ""), (instead, refused, cause)]
            for destination, mine, cause in takers:
                if destination is None or not mine:
                    continue
                copies = Copies(topic, operation.topic, subscription, mine, requests, form)
                reported = self.deliver(copies, destination, cause)
                if isinstance(reported, Refused) and not cause and instead is not None and not operation.is_combined:
                    reported = self.deliver(copies, instead, reported.code)
                if isinstance(reported, Refused):
                    self.model.queues, self.model.registrations.known, self.model.given_up = before, seen, given_up
                    self.model.links.pairs = links
                    return reported
                routed += reported
        earlier = {message_id: routes for message_id, _, routes in topic.routes}
        for position, original in repeats.items():
            here = original.message_id - topic.next_id
            routed += [
                Routed(each.subscription, each.queue, [Placed(position, 1, placed.message_id, True)])
                for each in (earlier.get(original.message_id, []) if here < 0 else routed)
                for placed in each.placed
                if here < 0 or placed.first == here
            ]
        for position in range(count):
            alone = [
                Routed(each.subscription, each.queue, here)
                for each in routed
                if (here := [placed for placed in each.placed if placed.first == position])
            ]
            topic.routes.append((topic.next_id + position, self.model.now_ms, alone))
            if self.model.level >= 13 and not alone and position not in repeats:
                topic.unrouted += 1
            elif self.model.level >= 13 and all(placed.duplicate for each in alone for placed in each.placed):
                topic.duplicates += 1
        outcome = Published(topic.next_id, count, self.model.now_ms, routed)
        if repeats:
            listed = [Repeat(*each) for each in repeats.items()]
            outcome = PublishedWithRepeats(topic.next_id, count, self.model.now_ms, routed, listed)
        topic.next_id, topic.originals = topic.next_id + count, originals
        return outcome

    def repeats(
        self, topic: Topic, operation: Publish, wishes: list[Options]
    ) -> tuple[dict[tuple[str, str], Original], dict[int, Original]]:
        """The topic's originals if the publish succeeds, and the original of each repeat by its position."""
        now_ms, repeats = self.model.now_ms, {}
        originals = {key: each for key, each in topic.originals.items() if each.at_ms + TOPIC_DEDUP_MS > now_ms}
        for position, params in enumerate(wishes):
            key = params.group if topic.labels.get("FifoThroughputScope") == "MessageGroup" else "", params.dedup_id
            if key in originals:
                repeats[position] = originals[key]
            elif self.model.level >= 8 and topic.fifo and params.dedup_id:
                external_id = operation.external_ids[position] if operation.external_ids else ""
                originals[key] = Original(topic.next_id + position, now_ms, external_id)
        return originals, repeats

    def destination(self, topic: Topic, name: str) -> Queue | None:
        queue = self.model.queues.get(name)
        return queue if queue is not None and (topic.fifo or not queue.settings.fifo) else None

    def deliver(self, copies: Copies, queue: Queue, cause: str) -> list[Routed] | Refused:
        """Add copies to a queue. With a `cause`, they are dead letters of the subscribed queue from level 14 on."""
        model, subscription = self.model, copies.subscription
        name, dead_letters = model.name_of(queue), model.dead_letters
        are_dead = cause and model.level >= 14 and name != subscription.queue
        if not are_dead or cause == refusals.QUEUE_NOT_FOUND:
            first_id = queue.next_id
            placed = self.send(copies, queue)
            if isinstance(placed, Refused):
                return msgspec.structs.replace(placed, queue=name)
            for message in [each for each in queue.messages if are_dead and each.message_id >= first_id]:
                dead = dead_letters.info(queue, message, REASONS[cause])
                message.dead = msgspec.structs.replace(dead, queue=subscription.queue, message_id=message.publish_id)
            return [Routed(subscription.name, name, placed)]
        subscribed = model.queues[subscription.queue]
        sizes = [sum(map(len, copies.form[position])) for position in copies.positions]
        if not dead_letters.can_take(queue, sizes, (subscribed,)):
            what = "messages_max" if queue.excess(len(sizes)) > 0 else "bytes_max"
            return Refused(refusals.QUEUE_FULL, getattr(queue.settings, what), detail=what, queue=name)
        new, duplicates = [], []
        for each in self.send(copies, subscribed, is_checked=False):
            if each.duplicate:
                duplicates.append(each)
            else:
                moved = dead_letters.give_up(
                    subscribed, model.found(subscribed, each.message_id), queue, REASONS[cause]
                )
                new.append(msgspec.structs.replace(each, message_id=moved.message_id))
        return [Routed(subscription.name, *each) for each in ((name, new), (subscription.queue, duplicates)) if each[1]]

    def send(self, copies: Copies, queue: Queue, is_checked: bool = True) -> list[Placed] | Refused:
        topic, name, _, mine, wishes, form = copies
        wanted = [wishes[position] for position in mine]
        if queue.settings.groups and is_checked:
            wanted = [msgspec.structs.replace(params, priority=0) for params in wanted]
        window_ms = 0
        if topic.fifo and not queue.settings.fifo and is_checked:
            wanted = [msgspec.structs.replace(params, group="") for params in wanted]
            window_ms = TOPIC_DEDUP_MS if self.model.level < 8 else 0
        first_id = queue.next_id
        send = Send("", len(mine), [Run(1, params) for params in wanted], [], window_ms)
        self.model.sending.topic = next(name for name, each in self.known.items() if each is topic)
        outcome = self.model.sending.send(queue, send, [form[position] for position in mine], topic.fifo, is_checked)
        self.model.sending.topic = ""
        if isinstance(outcome, Refused):
            return msgspec.structs.replace(
                outcome, position=0 if outcome.code == refusals.QUEUE_FULL else mine[outcome.position]
            )
        assert isinstance(outcome, Sent)
        runs = outcome.runs or [SentRun(first_id + n, 1, False) for n in range(len(mine))]
        for position, run in zip(mine, runs, strict=True):
            if not run.duplicate:
                message = next(m for m in queue.messages if m.message_id == run.message_id)
                message.topic, message.publish_id = name, topic.next_id + position
        return [Placed(at, 1, run.message_id, run.duplicate) for at, run in zip(mine, runs, strict=True)]


def fits(pattern: list[str], key: list[str]) -> bool:
    """Whether a routing key matches a pattern, by exhaustive search."""
    if not pattern:
        return not key
    if pattern[0] == "#":
        return fits(pattern[1:], key) or (bool(key) and fits(pattern, key[1:]))
    return bool(key) and pattern[0] in ("*", key[0]) and fits(pattern[1:], key[1:])


def is_foreign(subscription: PutSubscription, patterns: list[str]) -> bool:
    """Whether there are patterns, and the subscription's queue matches none."""
    return bool(patterns) and not any(fnmatchcase(subscription.queue.partition(MARK)[0], each) for each in patterns)


def share_of_publish(outcome: Published, first: int, count: int) -> Published:
    """The outcome of the request that gave these messages of a combined publish."""

    def own(listed: list) -> list:
        field = "position" if listed and isinstance(listed[0], Repeat) else "first"
        inside = [each for each in listed if first <= getattr(each, field) < first + count]
        return [msgspec.structs.replace(each, **{field: getattr(each, field) - first}) for each in inside]

    routed = [Routed(each.subscription, each.queue, own(each.placed)) for each in outcome.routed if own(each.placed)]
    fields = outcome.message_id + first, count, outcome.at_ms, routed
    repeats = own(getattr(outcome, "repeats", []))
    return PublishedWithRepeats(*fields, repeats) if repeats else Published(*fields)
