"""The records of workflows, and their keys. `docs/internals/workflow-engine.md` explains how they work together.

Cq NAME                    Catalog   totals of the workflows that belong to a queue; absent if it has none
Cl CATALOG STATUS NUMBER   -         the workflows of a catalog, by status
Ci ID                      u32       workflow id → workflow number
Cw NUMBER                  Workflow
Cn NUMBER NODE             Node      a step, a chain or a group, numbered in pre-order
Cd NUMBER NODE             bytes     the digests of the nodes that one operation has uploaded, from NODE on
Ca NUMBER NODE             -         the agenda: the node has members to start, its end to report, or is abandoned
Cf NUMBER STATE NODE       -         a step that is dead or has failed
Cb NAME 0xff NUMBER NODE   -         a step that is blocked, because the queue NAME is full, over a quota or missing
Cx NUMBER o                text      the access key that enqueued it; like all `Cx`, written from level 14 on
Cx NUMBER f                text      the fingerprint that its sender has given it, if any
Cx NUMBER d NODE           StepDetails   absent if they are empty
Cx NUMBER n NAME           [int]     the number of steps with this name in each `NodeState`, if it has the record `o`
Cx NUMBER s NAME           Signal
c NUMBER NODE              Chunk     a step's message until it is enqueued, and its result once it has succeeded
"""

from enum import IntEnum
from typing import Literal, get_args

import msgspec

from trimaran.storage.instants import Instant
from trimaran.storage.limits import WORKFLOW_NODE_BYTES
from trimaran.storage.options import Options

CATALOGS = b"Cq"
STEP_KEY_PREFIX = "workflow/"
"""The message of a step has the key `workflow/ID/NODE`."""
NO_NODE = -1
DIGEST_BYTES = 8
"""The size of a node's digest. It is only compared with that of one other node."""

Kind = Literal["step", "chain", "group"]
Ending = Literal["succeeded", "failed", "cancelled", "expired"]
Status = Literal["uploading", "running", "succeeded", "failed", "cancelled", "expired"]
STATUSES: tuple[Status, ...] = get_args(Status)


class Phase(IntEnum):
    """The stages of a workflow's records, in order."""

    UPLOADING = 0
    RUNNING = 1
    CLOSING = 2
    """It has finished or was cancelled. A sweep over its nodes removes the data that is no longer needed."""
    KEPT = 3
    DELETING = 4


class NodeState(IntEnum):
    """The state of a node. The states from `SUCCEEDED` on are final."""

    WAITING = 0
    BLOCKED = 1
    ACTIVE = 2
    DEAD = 3
    """The step is a dead letter, and the workflow continues if it is redriven."""
    SUCCEEDED = 4
    FAILED = 5
    CANCELLED = 6
    """The workflow ended without it."""


class Catalog(msgspec.Struct, array_like=True):
    """Totals of the workflows that belong to one queue. They are deleted with it, and count towards its quotas."""

    number: int
    """That of the first workflow. It distinguishes the queue from a deleted one of the same name."""
    owner: str
    workflows: int = 0
    nodes: int = 0
    bytes: int = 0
    """With `nodes`, the size of the workflows before the phase `KEPT`. An upload counts as complete."""
    kept_bytes: int = 0


class Workflow(msgspec.Struct, array_like=True):
    """The state of a workflow."""

    id: str
    number: int
    catalog: int
    queues: list[str]
    """Its own queue first, and then the other queues of its steps."""
    name: str
    size: int
    """The number of its nodes, of which `uploaded` are stored.

    A continuation raises it at its first part. If that is abandoned, its numbers stay without nodes.
    """
    created_ms: Instant
    steps: list[int]
    """The number of steps in each `NodeState`."""
    phase: Phase = Phase.UPLOADING
    uploaded: int = 0
    cursor: int = NO_NODE
    """While uploading, the chain or group to which the next node belongs. While sweeping, the next node to visit."""
    bytes: int = 0
    """The size of its chunks, step details and signals."""
    ending: Ending | None = None
    """The final status, which was decided at `ended_ms`. Parallel steps may still be running."""
    ended_ms: Instant = 0
    cause: int = NO_NODE
    """The step whose failure decided the final status."""
    is_cancelled: bool = False
    expires_ms: Instant = 0
    """When it is deleted, in the phases `UPLOADING` and `KEPT`."""
    due_ms: Instant = 0
    """The due time of its timer; 0 if it has none."""
    reserved_bytes: int = 0
    """The size that quotas count at least while it is uploaded."""

    @property
    def kept_bytes(self) -> int:
        """Its size once it has finished."""
        return self.bytes + WORKFLOW_NODE_BYTES * self.uploaded

    @property
    def waiter_id(self) -> int:
        """The number that stands for this workflow in `UnitOfWork.ended`. No message has a negative id."""
        return -self.number

    @property
    def status(self) -> Status:
        """The status that clients see."""
        if self.ending is not None:
            return self.ending
        if self.phase is Phase.UPLOADING:
            return "uploading"
        return "failed" if self.steps[NodeState.DEAD] else "running"


class Node(msgspec.Struct, array_like=True):
    """A step, a chain or a group. Its descendants have the numbers between its own and `end`.

    The kind `continued` is a step that has run. Its only member is its continuation, whose numbers are at the end of
    the workflow. While that is being uploaded, the node is still a step, and only its `last_member` is set.
    """

    number: int
    kind: Kind | Literal["continued"]
    end: int
    parent: int = NO_NODE
    depth: int = 0
    source: int = NO_NODE
    """The node whose result is its input."""
    is_final: bool = True
    """Whether its result is part of the workflow's."""
    is_tolerated: bool = False
    """Whether it is inside a group that allows failures."""
    state: NodeState = NodeState.WAITING
    cause: int = NO_NODE
    """The step that makes it fail."""
    # Chains and groups:
    allows_failures: bool = False
    members: int = 0
    last_member: int = NO_NODE
    next_member: int = NO_NODE
    ended_members: int = 0
    # Steps:
    name: str = ""
    options: Options | None = None
    """Kept until it is enqueued."""
    queue: str = ""
    queue_number: int = 0
    message_id: int = 0
    """With the two fields above, the last place of its message. `queue_number` is 0 unless it is still there."""
    reason: str = ""


class StepDetails(msgspec.Struct, array_like=True, frozen=True):
    """What is known about a step from its upload, and never changes."""

    arguments: str = ""
    """For display. They outlast the message."""
    signal: str = ""
    """The name of the signal that completes it, if that arrives before its message's delay ends."""

    @property
    def size(self) -> int:
        """The bytes that it adds to its workflow."""
        return len(self.arguments.encode()) + len(self.signal)


class Signal(msgspec.Struct, array_like=True):
    """A signal that has been sent, or for which a step has begun to wait."""

    node: int = NO_NODE
    value: str | None = None
    """JSON. If there is a node too, this is its result."""

    @property
    def size(self) -> int:
        """The bytes that it adds to its workflow."""
        return 0 if self.value is None else WORKFLOW_NODE_BYTES + len(self.value.encode())


NO_DETAILS = StepDetails()
decode_details = msgspec.msgpack.Decoder(StepDetails).decode
decode_signal = msgspec.msgpack.Decoder(Signal).decode
decode_counts = msgspec.msgpack.Decoder(list[int]).decode
decode_catalog = msgspec.msgpack.Decoder(Catalog).decode
decode_workflow = msgspec.msgpack.Decoder(Workflow).decode
decode_node = msgspec.msgpack.Decoder(Node).decode


def catalog_key(queue: str) -> bytes:
    """Key of a queue's `Catalog`."""
    return CATALOGS + queue.encode()


def listing_prefix(catalog: int, status: Status | None = None) -> bytes:
    """Prefix of the index of a catalog's workflows, or of those with one status."""
    return b"Cl" + catalog.to_bytes(4) + (b"" if status is None else bytes([STATUSES.index(status)]))


def id_key(workflow_id: str) -> bytes:
    """Key of a workflow's number."""
    return b"Ci" + workflow_id.encode()


def workflow_key(number: int) -> bytes:
    """Key of a workflow."""
    return b"Cw" + number.to_bytes(4)


def nodes_prefix(number: int) -> bytes:
    """Prefix of a workflow's nodes."""
    return b"Cn" + number.to_bytes(4)


def node_key(number: int, node: int) -> bytes:
    """Key of a node."""
    return b"Cn" + number.to_bytes(4) + node.to_bytes(4)


def extras_prefix(number: int) -> bytes:
    """Prefix of a workflow's sender, fingerprint, step details, counts and signals."""
    return b"Cx" + number.to_bytes(4)


def sender_key(number: int) -> bytes:
    """Key of a workflow's sender."""
    return extras_prefix(number) + b"o"


def fingerprint_key(number: int) -> bytes:
    """Key of a workflow's fingerprint."""
    return extras_prefix(number) + b"f"


def details_prefix(number: int) -> bytes:
    """Prefix of the details of a workflow's steps."""
    return extras_prefix(number) + b"d"


def counts_key(number: int, name: str) -> bytes:
    """Key of the counts of the steps with one name. Without a name, it is also the prefix of all."""
    return extras_prefix(number) + b"n" + name.encode()


def signal_key(number: int, name: str) -> bytes:
    """Key of a signal. Without a name, it is the prefix of all."""
    return extras_prefix(number) + b"s" + name.encode()


def id_of_job(queue: str, message_id: int) -> str:
    """Return the id of the workflow as which a message continues, if that is not a step. No chosen id has a dot."""
    return f"{queue}.{message_id}"


def digests_prefix(number: int) -> bytes:
    """Prefix of the digests of a workflow's nodes."""
    return b"Cd" + number.to_bytes(4)


def agenda_prefix(number: int) -> bytes:
    """Prefix of a workflow's agenda."""
    return b"Ca" + number.to_bytes(4)


def failures_prefix(number: int) -> bytes:
    """Prefix of the index of a workflow's dead and failed steps."""
    return b"Cf" + number.to_bytes(4)


def blocked_prefix(queue: str) -> bytes:
    """Prefix of the index of the steps that wait for a queue."""
    return b"Cb" + queue.encode() + b"\xff"
