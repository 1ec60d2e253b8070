"""Complete SNS notifications when they are received through SQS.

A notification is stored once for all its queues, without its signature and URLs. The receiving gateway adds them: the
`UnsubscribeURL` differs by queue, both URLs must suit the consumer, and raw subscriptions then cause no signing at all.
Only messages with `Properties.signature_version` are completed. No API lets a client set that field, so a client cannot
get a forged notification signed.
"""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

import msgspec

from trimaran.api.access.signing import Signer
from trimaran.api.aws.calls import Call
from trimaran.api.aws.names import is_fifo, subscription_name
from trimaran.storage.block import StoredMessage


class Notification(NamedTuple):
    """A stored notification, with the topic and the queue of its subscription."""

    message: StoredMessage
    signature_version: int
    topic: str
    queue: str


async def complete(call: Call, notifications: list[Notification]) -> list[StoredMessage]:
    """Return the messages with their signatures and URLs. Raises `ClusterError`."""
    signer = None if all(is_fifo(each.topic) for each in notifications) else await call.shared.signing_keys.signer()
    base = call.base()
    return await asyncio.to_thread(lambda: [_complete(each, signer, base) for each in notifications])


def _complete(notification: Notification, signer: Signer | None, base: str) -> StoredMessage:
    message, version, topic, queue = notification
    document = msgspec.json.decode(message.body, type=dict[str, Any])
    attributes = document.pop("MessageAttributes", None)
    if signer is not None and not is_fifo(topic):  # AWS does not sign the notifications of FIFO topics
        document["SignatureVersion"] = str(version)
        document["Signature"] = signer.sign(document, version)
        document["SigningCertURL"] = base + signer.path
    subscription_arn = f"{document['TopicArn']}:{subscription_name(topic, queue)}"
    document["UnsubscribeURL"] = f"{base}/?Action=Unsubscribe&SubscriptionArn={subscription_arn}"
    if attributes is not None:
        document["MessageAttributes"] = attributes
    body = msgspec.json.encode(document)
    return StoredMessage(memoryview(body + message.properties), len(body))
