"""Names, URLs and ARNs of queues and topics.

Only a name says which one is meant. Clients put URLs together themselves, with any host and account, and keep ARNs from
elsewhere; so of both only the last element counts. But what clients are told is in their own region and account, since
they compare it with what they have: see `Place`.
"""

from __future__ import annotations

import hashlib
import re
import uuid
from typing import NamedTuple

from trimaran.api.aws.errors import AwsError, sqs
from trimaran.api.aws.protocols import NO_SUCH_QUEUE
from trimaran.storage.settings import QUEUE_NAME

NAME_MAX = 80
"""Characters of a queue's name; with SQS, .fifo counts."""
FIFO = ".fifo"

_HOST = re.compile(r"[A-Za-z0-9._-]{1,253}(:\d{1,5})?|\[[0-9A-Fa-f:.]{2,45}\](:\d{1,5})?", re.ASCII)
_QUEUE_PATH = re.compile(r"/\d{12}/[^/]+/?\Z", re.ASCII)
_ARN = re.compile(r"arn:[a-z-]+:([a-z]+):[a-z0-9-]*:\d*:(\S+)", re.ASCII)


def is_queue_name(name: str) -> bool:
    """Whether a queue of this name may exist in SQS."""
    return len(name) <= NAME_MAX and QUEUE_NAME.fullmatch(name) is not None


def is_fifo(name: str) -> bool:
    """Whether a queue is a FIFO queue: with SQS, its name says so."""
    return name.endswith(FIFO)


def is_host(text: str) -> bool:
    """Whether a Host header may become part of a URL."""
    return _HOST.fullmatch(text) is not None


def is_queue_path(path: str) -> bool:
    """Whether a path is a queue's own: an account and a name, after whatever else."""
    return _QUEUE_PATH.search(path) is not None


def queue_of_url(url: str) -> str:
    """Return the queue that a URL, a path or a bare name means. Raises `AwsError`."""
    name = url.partition("?")[0].rstrip("/").rpartition("/")[2]
    if not is_queue_name(name):
        raise no_such_queue()
    return name


def subscription_name(topic: str, queue: str) -> str:
    """Return the name of a queue's subscription to a topic. It is derived from both, so `Subscribe` is idempotent."""
    digest = hashlib.blake2b(f"{topic}\n{queue}".encode(), digest_size=16, person=b"subscription").digest()
    return str(uuid.UUID(bytes=digest, version=4))


def no_such_queue() -> AwsError:
    """Make the error for a queue that does not exist, or could not."""
    return sqs("QueueDoesNotExist", NO_SUCH_QUEUE)


def queue_of_arn(arn: str) -> str | None:
    """Return the queue that an ARN means; None if it is not the ARN of a queue."""
    found = _ARN.fullmatch(arn)
    return found[2] if found is not None and found[1] == "sqs" and is_queue_name(found[2]) else None


# --- regions and accounts ---------------------------------------------------------------------------------------------


_ACCOUNT = re.compile(r"\d{12}", re.ASCII)
_REGION = re.compile(r"[a-z0-9-]{1,32}", re.ASCII)
_PARTITIONS = {"cn-": "aws-cn", "us-gov-": "aws-us-gov"}
"""Beginnings of regions, and the AWS partition that their ARNs name; all others are in `aws`."""
_CREDENTIAL = re.compile(r"Credential=([^/]{1,128})/\d{8}/([a-z0-9-]{1,32})/", re.ASCII)


class Place(NamedTuple):
    """The region and the account of which a client speaks. All clients share one set of queues and topics."""

    region: str = "us-east-1"
    account: str = "000000000000"

    def at(self, named: str | None) -> Place:
        """Return the place that a URL or an ARN names; this one where it names none."""
        if not named:
            return self
        if named.startswith("arn:"):
            _, _, _, region, account, *_ = *named.split(":"), "", "", "", ""
        else:
            region, account = "", named.rstrip("/").rpartition("/")[0].rpartition("/")[2]
        region = region if _REGION.fullmatch(region) else self.region
        return Place(region, account if _ACCOUNT.fullmatch(account) else self.account)

    def arn(self, service: str, name: str) -> str:
        """Make an ARN."""
        partition = next((name for start, name in _PARTITIONS.items() if self.region.startswith(start)), "aws")
        return f"arn:{partition}:{service}:{self.region}:{self.account}:{name}"

    def queue_arn(self, name: str) -> str:
        """Make a queue's ARN."""
        return self.arn("sqs", name)

    def topic_arn(self, name: str) -> str:
        """Make a topic's ARN."""
        return self.arn("sns", name)

    def subscription_arn(self, topic: str, subscription: str) -> str:
        """Make a subscription's ARN."""
        return f"{self.topic_arn(topic)}:{subscription}"

    def queue_url(self, base: str, name: str) -> str:
        """Make a queue's URL, for clients that reach this node by `base`."""
        return f"{base}/{self.account}/{name}"


HOME = Place()
"""The place of clients that name none."""


def place_of(signature: str) -> Place:
    """Return the place in a signature's credential: its region, and its access key if that is an account's number."""
    found = _CREDENTIAL.search(signature)
    if found is None:
        return HOME
    return Place(found[2], found[1] if _ACCOUNT.fullmatch(found[1]) else HOME.account)
