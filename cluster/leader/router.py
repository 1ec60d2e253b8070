"""The router: finds out where publishes go, and writes it into the operation before that is logged.

A publish waits in the line of its topic until that is known (`cluster.leader.matching`). Should a subscription that is
to have something be changed before the publish takes effect, it is refused by the rules, and routed anew.
"""

from __future__ import annotations

from collections import deque

import msgspec

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.leader.matching import Matching
from trimaran.storage.base.protocols import State
from trimaran.storage.block import BadChecksumError, is_whole, join, messages_between
from trimaran.storage.filters.budget import Resumable
from trimaran.storage.filters.subscriptions import (
    MatchingTooLongError,
    SubscriptionTable,
    compile_subscriptions,
    find_topic,
)
from trimaran.storage.limits import PUBLISH_STEPS_MAX
from trimaran.storage.operations.entry import Keyed, block_of, encode_item
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.refusals import MALFORMED, MATCHING_TOO_LONG, Refused

TABLES_BYTES_MAX = 64 * 1024 * 1024
"""Bytes of the subscriptions that are kept compiled, of all topics together, one topic excepted."""


class Router:
    """Fills in the targets of publishes."""

    def __init__(self, state: State, matching: Matching) -> None:
        self._state, self._matching = state, matching
        self._tables: dict[int, SubscriptionTable] = {}
        """Subscriptions by number of the topic; the topic asked about last is last."""
        self._bytes = 0
        self.routed: deque[tuple[GatewayRequest, Refused | None]] = deque()
        """Requests that may be proposed now, or are refused."""

    def submit(self, request: GatewayRequest) -> bool:
        """Have a request routed that publishes. False: it does not."""
        original = request.operation
        publish = original.operation if type(original) is Keyed else original
        if type(publish) is not Publish:
            return False
        self._matching.add(f"publish {publish.topic}", self._route(request, publish), (request.session, request.seq))
        return True

    def _route(self, request: GatewayRequest, publish: Publish) -> Resumable[None]:
        sent = block_of(request.raw)
        try:
            found = yield from self._matching.with_timeout(self._match(publish, sent), request.arrived_s)
            routed, block = _drop_unused_form(found, sent)
        except MatchingTooLongError:
            self.routed.append((request, Refused(MATCHING_TOO_LONG, PUBLISH_STEPS_MAX)))
            return
        except BadChecksumError:
            self.routed.append((request, Refused(MALFORMED)))
            return
        original = request.operation
        operation = msgspec.structs.replace(original, operation=routed) if type(original) is Keyed else routed
        raw = encode_item(request.session, request.seq, operation, block)
        self.routed.append((msgspec.structs.replace(request, operation=operation, raw=raw, origin=request), None))

    def with_targets(self, publish: Publish, block: memoryview) -> Resumable[Publish | Refused]:
        """The publish with which subscriptions want which of its messages."""
        try:
            found = yield from self._match(publish, block)
        except MatchingTooLongError:
            return Refused(MATCHING_TOO_LONG, PUBLISH_STEPS_MAX)
        except BadChecksumError:
            return Refused(MALFORMED)
        return found

    def _match(self, publish: Publish, block: memoryview) -> Resumable[Publish]:
        has_valid_keys = len(publish.routing_keys) in (0, publish.count)
        if not (has_valid_keys and is_whole(block, publish.count * (1 + publish.enveloped))):
            raise BadChecksumError
        table = yield from self._table(publish.topic)
        if table is None:
            return msgspec.structs.replace(publish, targets=[])  # the rules will say so
        targets = yield from table.targets(publish, block, self._matching.budget)
        return msgspec.structs.replace(publish, targets=targets, version=table.version)

    def _table(self, name: str) -> Resumable[SubscriptionTable | None]:
        """The subscriptions of a topic, as new as the asking for them at least."""
        topic = find_topic(self._state, name)
        if topic is None:
            return None
        table = self._tables.pop(topic.number, None)
        if table is None or table.version != topic.version:
            self._bytes -= 0 if table is None else table.bytes
            table = yield from compile_subscriptions(self._state, topic, self._matching.budget, table)
            self._bytes += table.bytes
            while self._tables and self._bytes > TABLES_BYTES_MAX:
                self._bytes -= self._tables.pop(next(iter(self._tables))).bytes
        self._tables[topic.number] = table
        return table


def _drop_unused_form(publish: Publish, block: memoryview) -> tuple[Publish, bytes | memoryview]:
    """A publish without the form of its messages that nobody takes: the log keeps what it is given."""
    if not publish.enveloped:
        return publish, block
    forms = {target.enveloped for target in publish.targets or []}
    if len(forms) > 1:
        return publish, block
    first = publish.count if True in forms else 0
    kept = join(messages_between(block, 2 * publish.count, first, first + publish.count))
    return msgspec.structs.replace(publish, enveloped=False), kept
