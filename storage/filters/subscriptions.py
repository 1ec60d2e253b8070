"""Which subscriptions of a topic want a message: its routing key fits their pattern, and their filter matches.

The leader asks when a publish is proposed, and writes the answer into it, so that what replicas do depends neither on
how JSON is read nor on this code. A pattern or filter that cannot be compiled here (a gateway of another version let it
in) wants nothing.

All of that is done in pieces (`storage.filters.budget`): a topic may have a thousand subscriptions, and each its
filter.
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
from trimaran.storage.operations.topics import Verdict
from trimaran.storage.records import Subscription, Topic
from trimaran.storage.rules.publish import target_of

_LOOK_AFTER = 500
"""Steps after which it is looked whether the budget is spent: some tenths of a millisecond."""
_SUBSCRIPTION_BYTES = 1000
"""Memory that a subscription takes besides its filter."""
_PATTERN_STEPS = 20
"""Steps that it takes to read a subscription and its pattern, or to put a routing key to the patterns of a topic."""


class MatchingTooLongError(Exception):
    """Matching was given up: it has taken `PUBLISH_STEPS_MAX` steps."""


class MessageView:
    """A message as filters see it; each view of it is made once."""

    def __init__(self, part: StoredMessage) -> None:
        self._part = part
        self._views: dict[FilterScope, Fields | None] = {}

    def steps_to_see(self, filter_: Filter) -> int:
        """Steps that it takes to read what a filter looks at: none if that was done before."""
        return 0 if filter_.on in self._views else 1 + len(self._part.data) // READ_BYTES

    def fields(self, filter_: Filter) -> Fields | None:
        """Read the fields that a filter looks at."""
        if filter_.on not in self._views:
            self._views[filter_.on] = filter_.fields(self._part)
        return self._views[filter_.on]


class SubscriptionTable:
    """The subscriptions of a topic, compiled, as they were when it had this `version`."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.bytes = 0
        """About what it takes to keep it."""
        self.subscriptions: dict[str, Subscription] = {}
        self._index = PatternIndex()
        self._filters: dict[str, Filter] = {}
        self._broken: dict[str, str] = {}

    def add(self, subscription: Subscription, known: SubscriptionTable | None) -> int:
        """Add a subscription. What is `known` of it already is taken from there. Returns how many steps that took."""
        name, steps = subscription.name, _PATTERN_STEPS
        self.subscriptions[name] = subscription
        self.bytes += _SUBSCRIPTION_BYTES + len(subscription.filter)
        old = known._filters.get(name) if known and known.subscriptions.get(name) == subscription else None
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
        """Find which subscriptions want which messages of a publish, in order of name. Its block must be whole.

        Raises `MatchingTooLongError` and `BadChecksumError`.
        """
        wanted: dict[str, list[tuple[int, int]]] = {}
        fitting: dict[str, list[str]] = {}
        total, steps_left = publish.count * (1 + publish.enveloped), PUBLISH_STEPS_MAX
        parts = messages_between(block, total, 0, publish.count) if self._filters else None
        for position in range(publish.count):
            key = publish.routing_keys[position] if publish.routing_keys else ""
            steps = 1
            if key not in fitting:
                fitting[key] = self._index.match(key)
                steps = _PATTERN_STEPS
            message = None if parts is None else MessageView(next(parts))
            for name in fitting[key]:
                filter_ = self._filters.get(name)
                if filter_ is None or message is None:
                    steps += 1
                    is_wanted = True
                else:
                    steps += message.steps_to_see(filter_)
                    verdict = filter_.evaluate(message.fields(filter_))
                    steps += verdict.steps
                    is_wanted = verdict.matched
                if is_wanted:
                    _add(wanted.setdefault(name, []), position)
                if steps >= _LOOK_AFTER:
                    budget.spend(steps)
                    steps_left, steps = steps_left - steps, 0
                    if steps_left < 0:
                        raise MatchingTooLongError
                    if budget.is_spent:
                        yield
            budget.spend(steps)
            steps_left -= steps
            if steps_left < 0:
                raise MatchingTooLongError
        return [target_of(self.subscriptions[name], wanted[name]) for name in sorted(wanted)]

    def verdicts(self, routing_key: str, part: StoredMessage, budget: Budget) -> Resumable[list[Verdict]]:
        """Ask each subscription for its verdict on a message, in order of name. The queues are not looked at."""
        fitting, message = set(self._index.match(routing_key)), MessageView(part)
        verdicts = []
        for name, subscription in sorted(self.subscriptions.items()):
            why, filter_ = "", self._filters.get(name)
            budget.spend(_PATTERN_STEPS)
            if name in self._broken:
                why = f"it cannot be read here: {self._broken[name]}"
            elif name not in fitting:
                why = f"the routing key {routing_key!r} does not fit the pattern {subscription.pattern!r}"
            elif filter_ is not None:
                budget.spend(message.steps_to_see(filter_))
                miss, steps = filter_.explained(message.fields(filter_))
                budget.spend(steps)
                why = "" if miss is None else f"the filter does not match: {miss}"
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
    """Find a topic by its name."""
    found = state.get(keys.topic_key(name))
    return None if found is None else records.decode_topic(found)


def compile_subscriptions(
    state: State, topic: Topic, budget: Budget, known: SubscriptionTable | None = None
) -> Resumable[SubscriptionTable]:
    """Compile the subscriptions of a topic. Some may change meanwhile: each is as it was when it was read."""
    table, prefix, start = SubscriptionTable(topic.version), keys.subscription_prefix(topic.number), b""
    while (found := state.first(prefix, start)) is not None:
        budget.spend(table.add(records.decode_subscription(found[1]), known))
        start = found[0][len(prefix) :] + b"\0"
        if budget.is_spent:
            yield
    return table
