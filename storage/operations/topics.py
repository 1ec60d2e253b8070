"""Operations, queries and outcomes of topics and subscriptions."""

from __future__ import annotations

from typing import Literal

import msgspec

from trimaran.storage.limits import FILTER_BYTES_MAX, ROUTING_CHARACTERS_MAX, fits
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.tags import operation_tag, outcome_tag
from trimaran.storage.records import Routed
from trimaran.storage.settings import QUEUE_NAME, TOPIC_NAME

SCOPE_LABEL, GROUP_SCOPE = "FifoThroughputScope", "MessageGroup"
"""The label, and its text, with which a fifo topic compares dedup ids within each group. They are the names of SNS."""

# --- operations -------------------------------------------------------------------------------------------------------


class PutTopic(Command["TopicPut"], frozen=True, tag=operation_tag):
    """Create a topic, or change the labels of one. → `TopicPut`."""

    topic: str
    fifo: bool = False
    labels: dict[str, str] = {}
    """They are added to those it has, in place of those of the same name. An empty text takes one off."""
    when: Literal["ever", "new", "there"] = "ever"
    """With "new", a topic that is there is left alone; with "there", none is created."""
    owner: str = ""
    """The access key that creates it, if there is one: the topic counts for it."""
    expected_labels: dict[str, str] = {}
    """Values that the topic's labels must currently have; an empty value stands for an absent label. Needs level 8."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        return TOPIC_NAME.fullmatch(self.topic) is not None


class DeleteTopic(Command[Done], frozen=True, tag=operation_tag):
    """Forget a topic, its subscriptions, and where its messages went. What is in queues stays there. → `Done`."""

    topic: str


class PutSubscription(Command["TopicPut"], frozen=True, tag=operation_tag):
    """Create a subscription, or replace it. → `TopicPut`. See `storage.records.Subscription`."""

    topic: str
    name: str
    queue: str
    pattern: str = "#"
    filter: str = ""
    filter_on: Literal["attributes", "body"] = "attributes"
    enveloped: bool = False
    instead_of: int = -1
    """The version it must have; 0: it must not be there; -1: whatever it is now."""
    dead_letter_queue: str = ""
    early: bool = False
    """The queue need not be there yet."""

    @property
    def is_valid(self) -> bool:
        """See `Command`."""
        names = (self.name, self.queue, self.dead_letter_queue or self.queue)
        return (
            all(map(QUEUE_NAME.fullmatch, names))
            and len(self.pattern) <= ROUTING_CHARACTERS_MAX
            and fits(self.filter, FILTER_BYTES_MAX)
        )


class DeleteSubscription(Command[Done], frozen=True, tag=operation_tag):
    """Forget a subscription. What it took stays in its queue. → `Done`."""

    topic: str
    name: str


# --- queries ----------------------------------------------------------------------------------------------------------


class GetTopic(Returns["TopicInfo"], frozen=True, tag=operation_tag):
    """Show one topic. → `TopicInfo`."""

    topic: str


class ListTopics(Returns["TopicList"], frozen=True, tag=operation_tag):
    """List topics by name. → `TopicList`."""

    after: str = ""
    """Only names after this one."""
    limit: int = 1000
    patterns: list[str] = []
    """Only names that one of them matches (`storage.roles.matches`); none: all."""


class ListSubscriptions(Returns["SubscriptionList"], frozen=True, tag=operation_tag):
    """List a topic's subscriptions by name. → `SubscriptionList`."""

    topic: str
    after: str = ""
    """Only names after this one."""
    limit: int = 1000
    only: str = ""
    """The one of this name, if it is there."""


class Sample(msgspec.Struct, array_like=True, frozen=True):
    """A message that is not to be sent."""

    routing_key: str
    body: bytes
    properties: bytes


class PreviewPublish(Returns["Verdicts"], frozen=True, tag=operation_tag):
    """Try out which subscriptions would take messages published now, and why others would not. → `Verdicts`."""

    topic: str
    messages: list[Sample]


class GetRoutes(Returns["MessageRoutes"], frozen=True, tag=operation_tag):
    """Find where a message of the topic was routed to. → `MessageRoutes`."""

    topic: str
    message_id: int


# --- outcomes ---------------------------------------------------------------------------------------------------------


class TopicPut(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The topic or subscription is as it was asked for."""

    created: bool
    """It did not exist before."""
    changed: bool
    """It differs from what was there before."""


class TopicInfo(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """A topic as it is."""

    topic: str
    fifo: bool
    created_ms: int
    subscriptions: int
    """How many it has."""
    published: int
    """How many messages were published to it so far."""
    labels: dict[str, str] = {}


class TopicList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Topics in order of name."""

    topics: list[TopicInfo]


class SubscriptionInfo(msgspec.Struct, array_like=True, frozen=True):
    """A subscription as it is. See `storage.records.Subscription`."""

    topic: str
    name: str
    queue: str
    pattern: str
    filter: str
    filter_on: Literal["attributes", "body"]
    enveloped: bool
    created_ms: int
    queue_exists: bool
    """There is a queue of that name that may take the messages."""
    version: int
    dead_letter_queue: str = ""


class SubscriptionList(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """Subscriptions in order of name."""

    subscriptions: list[SubscriptionInfo]


class Verdict(msgspec.Struct, array_like=True, frozen=True):
    """Whether a subscription takes a message, and if not, why."""

    subscription: str
    queue: str
    takes: bool
    why: str = ""


class Verdicts(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """For each message the verdicts of all subscriptions, in order of name."""

    messages: list[list[Verdict]]


class MessageRoutes(msgspec.Struct, array_like=True, frozen=True, tag=outcome_tag):
    """The queues to which one message was routed."""

    at_ms: int
    routed: list[Routed]


TopicOperation = PutTopic | DeleteTopic | PutSubscription | DeleteSubscription
TopicQuery = GetTopic | ListTopics | ListSubscriptions | PreviewPublish | GetRoutes
TopicOutcome = TopicPut | TopicInfo | TopicList | SubscriptionList | Verdicts | MessageRoutes
