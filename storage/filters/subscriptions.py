"""Finds the subscriptions of a topic that receive a message: those whose pattern and filter both match.

The leader does this when it proposes a publish, and writes the result into the operation. Replicas therefore depend
neither on the JSON parser nor on this code. A pattern or filter that cannot be compiled here, because a gateway of
another version accepted it, matches nothing.

The work is resumable (`storage.filters.budget`), because a topic may have a thousand subscriptions, each with a filter.
"""

from __future__ import annotations

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.block import StoredMessage, messages_between
from trimaran.storage.filters.budget import READ_BYTES, Budget, Resumable
from trimaran.storage.filters.compiler import compile_filter
from trimaran.storage.filters.conditions import FilterError
from trimaran.storage.filters.fields import Fields
from trimaran.storage.filters.filter import Filter, FilterScope
from trimaran.storage.filters.patterns import PatternError, PatternIndex
from trimaran.storage.limits import PUBLISH_STEPS_MAX, VERDICT_CHARACTERS_MAX
from trimaran.storage.operations.publish import Publish, Target
from trimaran.storage.operations.refusals import MATCHING_TOO_LONG, Refused
from trimaran.storage.operations.topics import Verdict
from trimaran.storage.records import Subscription, Topic
from trimaran.storage.rules.publish import target_of
from trimaran.storage.subscription_queues import is_pending

_BUDGET_CHECK_STEPS = 500
"""Steps between two checks of the budget: a few tenths of a millisecond."""
_SUBSCRIPTION_BYTES = 1000
"""Estimated memory of a subscription, excluding its filter."""
_PATTERN_STEPS = 20
"""Cost in steps of loading a subscription and its pattern, or of matching a routing key against a topic's patterns."""


class MatchingTooLongError(Exception):
    """Matching was aborted: the whole publish took too long, or `subscription` cannot evaluate one message."""

    def __init__(self, subscription: str = "", position: int = 0) -> None:
        super().__init__()
        limit = 0 if subscription else PUBLISH_STEPS_MAX
        self.refusal = Refused(MATCHING_TOO_LONG, limit, position, detail=subscription)


class MessageView:
    """A message as filters see it. Its attributes and its body are each parsed at most once."""

    def __init__(self, part: StoredMessage) -> None:
        self._part = part
        self._views: dict[FilterScope, Fields | None] = {}

    def steps_to_parse(self, filter_: Filter) -> int:
        """Return the cost in steps of parsing the fields that a filter examines, or 0 if they are cached."""
        return 0 if filter_.on in self._views else 1 + len(self._part.data) // READ_BYTES

    def fields(self, filter_: Filter) -> Fields | None:
        """Return the fields that a filter examines."""
        if filter_.on not in self._views:
            self._views[filter_.on] = filter_.fields(self._part)
        return self._views[filter_.on]


class SubscriptionTable:
    """The compiled subscriptions of a topic, as of the topic's `version`."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.bytes = 0
        """Estimated memory use."""
        self.subscriptions: dict[str, Subscription] = {}
        self._index = PatternIndex()
        self._filters: dict[str, Filter] = {}
        self._broken: dict[str, str] = {}

    def add(self, subscription: Subscription, previous: SubscriptionTable | None) -> int:
        """Add a subscription, reusing its compiled filter from `previous` if unchanged. Returns the cost in steps."""
        name = subscription.name
        steps = _PATTERN_STEPS
        self.subscriptions[name] = subscription
        self.bytes += _SUBSCRIPTION_BYTES + len(subscription.filter)
        if is_pending(subscription.pattern, subscription.queue):
            return steps
        old = previous._filters.get(name) if previous and previous.subscriptions.get(name) == subscription else None
        try:
            if old is not None:
                self._filters[name] = old
            elif subscription.filter:
                steps += len(subscription.filter)
                self._filters[name] = compile_filter(subscription.filter, subscription.filter_on)
            self._index.add(subscription.pattern, name)
        except (PatternError, FilterError) as error:
            self._broken[name] = str(error)
        return steps

    def targets(self, publish: Publish, block: memoryview, budget: Budget) -> Resumable[list[Target]]:
        """Find which subscriptions receive which messages of a publish, sorted by name. `block` must be complete.

        Raises `MatchingTooLongError` or `BadChecksumError`.
        """
        matches: dict[str, list[tuple[int, int]]] = {}
        routed: dict[str, list[str]] = {}
        total = publish.count * (1 + publish.enveloped)
        steps_left = PUBLISH_STEPS_MAX
        parts = messages_between(block, total, 0, publish.count) if self._filters else None
        for position in range(publish.count):
            key = publish.routing_keys[position] if publish.routing_keys else ""
            steps = 1
            if key not in routed:
                routed[key] = self._index.match(key)
                steps = _PATTERN_STEPS
            message = None if parts is None else MessageView(next(parts))
            for name in routed[key]:
                filter_ = self._filters.get(name)
                if filter_ is None or message is None:
                    steps += 1
                    is_match = True
                else:
                    steps += message.steps_to_parse(filter_)
                    verdict = filter_.evaluate(message.fields(filter_))
                    if verdict.timed_out:
                        budget.spend(steps + verdict.steps)
                        raise MatchingTooLongError(name, position)
                    steps += verdict.steps
                    is_match = verdict.matched
                if is_match:
                    _add(matches.setdefault(name, []), position)
                if steps >= _BUDGET_CHECK_STEPS:
                    budget.spend(steps)
                    steps_left = steps_left - steps
                    steps = 0
                    if steps_left < 0:
                        raise MatchingTooLongError
                    if budget.is_spent:
                        yield
            budget.spend(steps)
            steps_left -= steps
            if steps_left < 0:
                raise MatchingTooLongError
        return [target_of(self.subscriptions[name], matches[name]) for name in sorted(matches)]

    def verdicts(self, routing_key: str, part: StoredMessage, budget: Budget) -> Resumable[list[Verdict]]:
        """Report for each subscription, sorted by name, whether a message matches and why not. Queues are not
        checked.
        """
        routed = set(self._index.match(routing_key))
        message = MessageView(part)
        verdicts = []
        for name, subscription in sorted(self.subscriptions.items()):
            why = ""
            filter_ = self._filters.get(name)
            budget.spend(_PATTERN_STEPS)
            if name in self._broken:
                why = f"this node cannot compile its pattern or filter: {self._broken[name]}"
            elif name not in routed:
                why = f"the routing key {routing_key!r} does not fit the pattern {subscription.pattern!r}"
            elif filter_ is not None:
                budget.spend(message.steps_to_parse(filter_))
                mismatch, steps = filter_.explain_with_cost(message.fields(filter_))
                budget.spend(steps)
                why = "" if mismatch is None else f"the filter does not match: {mismatch}"
            if len(why) > VERDICT_CHARACTERS_MAX:
                why = why[: VERDICT_CHARACTERS_MAX - 1] + "…"
            verdicts.append(Verdict(name, subscription.queue, not why, why))
            if budget.is_spent:
                yield
        return verdicts


def _add(runs: list[tuple[int, int]], position: int) -> None:
    if runs and sum(runs[-1]) == position:
        runs[-1] = (runs[-1][0], runs[-1][1] + 1)
    else:
        runs.append((position, 1))


def find_topic(state: State, name: str) -> Topic | None:
    """Return the topic called `name`, or None."""
    found = state.get(keys.topic_key(name))
    return None if found is None else records.decode_topic(found)


def compile_subscriptions(
    state: State, topic: Topic, budget: Budget, previous: SubscriptionTable | None = None
) -> Resumable[SubscriptionTable]:
    """Compile a topic's subscriptions. They may change between resumptions; each is compiled as it was when read."""
    table = SubscriptionTable(topic.version)
    prefix = keys.subscription_prefix(topic.number)
    start = b""
    while (found := state.first(prefix, start)) is not None:
        budget.spend(table.add(records.decode_subscription(found[1]), previous))
        start = found[0][len(prefix) :] + b"\0"
        if budget.is_spent:
            yield
    return table
