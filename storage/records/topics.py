"""Topics, their subscriptions, and where messages went."""

from __future__ import annotations

from typing import Literal

import msgspec


class Topic(msgspec.Struct, array_like=True):
    """A topic."""

    name: str
    number: int
    """Its name in keys."""
    fifo: bool
    """Whether its messages have groups, and keep their order in fifo queues."""
    created_ms: int
    next_id: int = 1
    """The id of the next message that is published to it."""
    version: int = 0
    """A number that was never given before, whenever its subscriptions change."""
    subscriptions: int = 0
    routes: int = 0
    """Publishes that are remembered."""
    routes_due_ms: int = 0
    """When the oldest of them is forgotten, for which a timer is set; 0: there are none."""
    labels: dict[str, str] = {}
    """For clients. The rules look only at `storage.operations.topics.SCOPE_LABEL`."""
    owner: str = ""
    """The access key that created it."""


class Subscription(msgspec.Struct, array_like=True, frozen=True):
    """Messages of `topic` whose routing key fits `pattern`, and which `filter` (JSON; empty: all) matches, go to
    `queue`."""

    topic: str
    name: str
    queue: str
    pattern: str
    filter: str
    filter_on: Literal["attributes", "body"]
    enveloped: bool
    """Whether its messages come in their second form, see `storage.operations.publish.Publish`."""
    created_ms: int
    version: int
    """The topic's when this was put: it names this state of the subscription."""
    dead_letter_queue: str = ""
    """Gets what the queue does not take; empty: nothing does."""


class Placed(msgspec.Struct, array_like=True, frozen=True):
    """Messages `first` … `first + count - 1` of a publish have ids from `message_id` on in a queue."""

    first: int
    count: int
    message_id: int
    duplicate: bool = False
    """Whether they were sent there before: these are the originals' ids."""


class Routed(msgspec.Struct, array_like=True, frozen=True):
    """The messages of one publish that came into a queue by a subscription."""

    subscription: str
    queue: str
    placed: list[Placed]


class Routes(msgspec.Struct, array_like=True, frozen=True):
    """The routes of `count` messages that were published together at `at_ms`."""

    count: int
    at_ms: int
    routed: list[Routed]


class Original(msgspec.Struct, array_like=True, frozen=True):
    """The message that was published to a fifo topic with a dedup id. From level 8 on."""

    message_id: int
    at_ms: int
    external_id: str = ""
    """See `storage.operations.publish.Publish.external_ids`."""


class SigningKey(msgspec.Struct, array_like=True, frozen=True):
    """The key that signs SNS notifications. From level 8 on."""

    private_key: bytes
    """PKCS #8 in DER, unencrypted."""
    certificate: bytes
    """X.509 in PEM."""


decode_signing_key = msgspec.msgpack.Decoder(SigningKey).decode
decode_original = msgspec.msgpack.Decoder(Original).decode
decode_topic = msgspec.msgpack.Decoder(Topic).decode
decode_subscription = msgspec.msgpack.Decoder(Subscription).decode
decode_routes = msgspec.msgpack.Decoder(Routes).decode
