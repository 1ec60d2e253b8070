"""The protocol on a shard's port, between replicas, and between gateways and replicas.

    frame = bytes u32 | kind u8 | payload        `bytes` counts kind and payload, at most `FRAME_BYTES_MAX`

The dialling side opens with HELLO, the other answers with HELLO or REFUSED and closes. Until then nothing but a small
HELLO is accepted; what else arrives closes the connection unread. Replicas dial one another and use the connection they
dialled only to send, so messages from one replica to another have one connection, one order, and one beginning. A
replica that comes to belong to a cluster says HELLO again, before anything that follows from it. That is not answered.

Over TLS (`cluster.network.tls`), the name in a HELLO must be the one that the certificate speaks for.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Callable
from typing import Generic, Literal, cast

import msgspec

from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.metrics import GatewayMetrics, ShardMetrics
from trimaran.cluster.network.tls import certified_name, describe_error
from trimaran.storage.levels import LEVEL_MIN
from trimaran.storage.limits import OPERATION_BYTES_MAX
from trimaran.storage.operations.entry import OutcomeT_co, Query

VERSION = 7
"""The version in a hello. It never changes: releases differ by their levels (`storage.levels`). Hellos, reports and
Raft messages may gain trailing fields with defaults at any time; any other change needs a new level."""
FIRST_RELEASE = "0.1.0"
"""The release of a peer that does not name its own."""
FRAME_BYTES_MAX = 2 * OPERATION_BYTES_MAX
"""A frame carries at least one whole operation, and may be filled up with others to twice that."""
HELLO_BYTES_MAX = 4096
"""Before it is known who speaks, nobody gets more of the memory than this."""
HELLO_TIMEOUT_S = 2.0
"""Time that a new connection may take to say who it is."""

HELLO, REFUSED, RAFT, PING, OPERATIONS, CANCEL, OUTCOMES, REPORT, CONTROL_REQUEST, CONTROL_RESPONSE, REMOVED = range(
    1, 12
)

HEADER = struct.Struct("<IB")
CANCEL_PAYLOAD = struct.Struct("<QQ")


class Hello(msgspec.Struct, frozen=True, tag="trimaran"):
    """Introduces the sender. `role` is "replica" or "gateway", `cluster` the identity of its cluster.

    A replica also says whether it is born (`cluster.raft.trust`) and whether it is blank (`cluster.network.admission`),
    where the others reach it, and which data it speaks for: a number made with its data directory.

    level: the level that a replica has applied. level_max: the highest level that the sender supports. migrated_index:
    the entry at which a replica's state was migrated (`cluster.replica.migration`), if it was.
    """

    version: int
    cluster: str
    shard: int
    role: str
    name: str
    initialized: bool = msgspec.field(default=False, name="born")
    blank: bool = False
    address: str = ""
    data: str = ""
    level: int = LEVEL_MIN
    level_max: int = LEVEL_MIN
    migrated_index: int | None = None


class MemberReport(msgspec.Struct, array_like=True, frozen=True):
    """A member as a replica sees it. Only a leader knows up to where it holds the log, and how much of a copy."""

    name: str
    address: str
    voter: bool
    held_index: int | None = None
    copy_percent: int | None = None


class ScrubReport(msgspec.Struct, frozen=True):
    """The results of the scrub at one replica since its process began. Times in cluster milliseconds, 0 for never.

    bytes: read again. began_ms, ended_ms: of the last whole pass. disagreement: that replicas differ and no majority
    agrees. ailing: the replicas known to be damaged, and why.
    """

    bytes: int = 0
    passes: int = 0
    began_ms: int = 0
    ended_ms: int = 0
    damages: int = 0
    repairs: int = 0
    disagreement: str | None = None
    ailing: dict[str, str] = {}


class Notice(msgspec.Struct, array_like=True, frozen=True):
    """A problem that one node has found, and all nodes show. See `cluster.client.problems.Finding`."""

    code: str
    severity: Literal["critical", "warning", "note"]
    what: str
    remedy: str
    node: str


class SelfChecks(msgspec.Struct, array_like=True, frozen=True):
    """The results of a node's checks of its own files. Its first gateway publishes them through the replica's reports.

    seal_fingerprint: identifies its seal key; empty if it has none. trouble: why the node is not ready, or None.
    """

    seal_fingerprint: bytes = b""
    trouble: str | None = None
    notices: list[Notice] = []


class Report(msgspec.Struct, array_like=True, frozen=True):
    """The state of a shard's replica, as gateways are told when it changes, and every now and then.

    serving: this replica leads and can take operations. has_quorum: it hears a majority of the replicas.
    trouble: why this replica is not fit to serve, in one sentence, or None. members: those in force here;
    `members_version` counts how often that has changed. is_removed: this replica is none, and never will be again.
    access_index: the log entry that last made or revoked an access key, as far as this replica has applied.
    shortage: why this replica, though fit to serve, should not be sent messages, or None.
    level: the level that it has applied; level_max: the highest that its `release` supports.
    has_old_idempotency_keys: idempotency records from before a store migration may still exist.
    checks: None until the node has published any; release 0.1.0 never does.
    """

    node: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    serving: bool
    has_quorum: bool
    trouble: str | None
    cluster: str = ""
    members_version: int = 0
    members: list[MemberReport] = []
    is_removed: bool = False
    scrub: ScrubReport = ScrubReport()
    access_index: int = 0
    shortage: str | None = None
    release: str = FIRST_RELEASE
    level: int = LEVEL_MIN
    level_max: int = LEVEL_MIN
    has_old_idempotency_keys: bool = False
    checks: SelfChecks | None = None


class DigestRequest(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A gateway asks this very replica, leading or not, for the digest of its state. → `DigestResponse`."""

    number: int


class LocalReadRequest(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """A gateway asks this very replica what it has applied, however stale that is. → `LocalReadResponse`."""

    number: int
    query: Query


class LocalReadResponse(msgspec.Struct, Generic[OutcomeT_co], array_like=True, frozen=True, tag=2):
    """The answer to the question of this `number`, from the state as of `applied_index`. See
    `cluster.replica.staleness`.

    `block` holds the bodies that belong to a `Page`. staleness_ms: None if this replica has not been told what is
    committed since it started.
    """

    number: int
    outcome: OutcomeT_co
    block: bytes
    applied_index: int
    staleness_ms: int | None


class MemberChangeRequest(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """A gateway asks the leader for another membership. → `MemberChangeResponse`, once it is committed; silence
    elsewhere."""

    number: int
    verb: Literal["add", "remove", "move"]
    name: str
    address: str = ""


class MemberChangeResponse(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Says that the change is committed, or else why it was refused (`ChangeRefusedError`)."""

    number: int
    code: str = ""
    detail: str = ""


class DigestResponse(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The answer to the question of this `number`: the state's digest as of `applied_index`, or the `trouble`."""

    number: int
    applied_index: int
    digest: bytes
    records: int
    trouble: str | None = None


class ScrubRequest(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """A gateway asks the leader for a pass of the scrub, as soon as the one under way has ended. → `ScrubResponse`."""

    number: int


class ScrubResponse(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """The answer to the question of this `number`: a pass begins after `asked_ms`, unless there is `trouble`."""

    number: int
    trouble: str | None
    asked_ms: int = 0


class MetricsRequest(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The gateway `name` hands in its own numbers, and asks for those of this very replica. → `MetricsResponse`."""

    number: int
    name: str
    own: GatewayMetrics


class MetricsResponse(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The replica's numbers, and what the node's gateways that are connected last handed in, by name."""

    number: int
    shard: ShardMetrics
    gateways: dict[str, GatewayMetrics]


class AuditRequest(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """A gateway hands in what it was asked to change, and asks for the node's latest records. → `AuditResponse`."""

    number: int
    records: list[ChangeRecord]
    limit: int


class AuditResponse(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """The latest records of a node's audit log, the newest first."""

    number: int
    records: list[ChangeRecord]


class ResyncRequest(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """A gateway asks this replica to replace its state with a snapshot from `source`. → `ResyncResponse`.

    Only for a replica whose `level_max` is at least `RESYNC_LEVEL`; the cluster's level does not matter.
    """

    number: int
    source: str


class ResyncResponse(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """Confirms that the replica has stopped serving from its state, and will replace it."""

    number: int


class PublishChecks(msgspec.Struct, array_like=True, frozen=True, tag=130):
    """A gateway hands its node's checks to its own replica, which runs the same release. There is no answer."""

    number: int
    checks: SelfChecks


RESYNC_LEVEL = 8

ControlRequest = (
    DigestRequest
    | LocalReadRequest
    | MemberChangeRequest
    | ScrubRequest
    | MetricsRequest
    | AuditRequest
    | ResyncRequest
    | PublishChecks
)
ControlResponse = (
    DigestResponse
    | LocalReadResponse
    | MemberChangeResponse
    | ScrubResponse
    | MetricsResponse
    | AuditResponse
    | ResyncResponse
)
control_request_decoder: msgspec.msgpack.Decoder[ControlRequest] = msgspec.msgpack.Decoder(ControlRequest)
control_response_decoder: msgspec.msgpack.Decoder[ControlResponse] = msgspec.msgpack.Decoder(ControlResponse)
hello_decoder = msgspec.json.Decoder(Hello)
report_decoder = msgspec.msgpack.Decoder(Report)


def frame(kind: int, *payload: bytes | memoryview) -> bytes:
    """Encode one frame."""
    return b"".join((HEADER.pack(1 + sum(map(len, payload)), kind), *payload))


class Connection(asyncio.Protocol):
    """One connection, cut into frames.

    `on_frame(connection, kind, payload)` takes them, until another one is put in its place. When it raises
    `ValueError` the connection is closed.
    """

    def __init__(
        self, on_frame: Callable[[Connection, int, memoryview], None], on_lost: Callable[[Connection], None]
    ) -> None:
        self.on_frame, self._on_lost = on_frame, on_lost
        self._buffer = bytearray()
        self._closing = False
        self.transport: asyncio.Transport | None = None
        self.needs_certificate = False
        """Set before the connection is made: without a certificate of a node it ends there."""
        self.expects: str | None = None
        """The node that was dialled: a certificate of another one ends the connection."""
        self.certified: str | None = None
        """The node that the other end's certificate speaks for; None on a connection without TLS."""
        self.peer: Hello | None = None
        """The hello of the other end, once it has come."""
        self.heard_s = time.monotonic()
        """Monotonic time at which bytes last arrived; in the beginning, that of now."""
        self.decided = asyncio.Event()
        """Set when `peer` is known, or when the connection is gone."""
        self.cause = ""
        """The reason why this end closed the connection, or why it was lost, if there is one."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Part of `asyncio.Protocol`. Over TLS, the handshake is done."""
        self.transport = cast(asyncio.Transport, transport)  # uvloop's is one without saying so
        if self.needs_certificate:
            self.certified = certified_name(transport.get_extra_info("peercert") or {})
            if not self.certified:
                self._give_up("its certificate names no node")
            elif self.expects not in (None, self.certified):
                self._give_up(f"its certificate is of {self.certified}")

    def introduce(self, peer: Hello) -> None:
        """Remember who is at the other end."""
        self.peer = peer
        self.decided.set()

    def refuse(self, cause: str, kind: int = REFUSED) -> None:
        """Tell the other end why it is refused (`REMOVED`: for good), and close."""
        self.send(kind, cause.encode())
        self.cause, self._closing = cause, True
        if self.transport is not None:
            self.transport.close()

    def data_received(self, data: bytes) -> None:
        """Part of `asyncio.Protocol`."""
        self.heard_s = time.monotonic()
        if self._closing:
            return
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed():
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        view, position = memoryview(data), 0
        while len(view) - position >= HEADER.size:
            size, kind = HEADER.unpack_from(view, position)
            if self.peer is None and kind not in (HELLO, REFUSED, REMOVED):
                self._give_up("it did not begin with a hello")
                return
            if not 1 <= size <= (FRAME_BYTES_MAX if self.peer is not None else HELLO_BYTES_MAX):
                self._give_up(f"it sent a frame of {size} bytes")
                return
            end = position + HEADER.size - 1 + size
            if end > len(view):
                break
            try:
                self.on_frame(self, kind, view[position + HEADER.size : end])
            except ValueError as error:
                self._give_up(str(error))
                return
            if self.transport is None or self._closing:
                return
            position = end
        self._buffer += view[position:]

    def _needed(self) -> int:
        if len(self._buffer) < HEADER.size:
            return HEADER.size
        size, _ = HEADER.unpack_from(self._buffer)
        limit = FRAME_BYTES_MAX if self.peer is not None else HELLO_BYTES_MAX
        return HEADER.size - 1 + min(int(size), limit + 1)

    def connection_lost(self, error: Exception | None) -> None:
        """Part of `asyncio.Protocol`."""
        self.transport = None
        self._buffer.clear()
        self.cause = self.cause or (describe_error(error) if error is not None else "")
        self.decided.set()
        self._on_lost(self)

    def send(self, kind: int, *payload: bytes | memoryview) -> None:
        """Send one frame; nothing happens when the connection is gone."""
        if self.transport is not None:
            self.transport.write(frame(kind, *payload))

    def close(self) -> None:
        """Close at once."""
        self._closing = True
        if self.transport is not None:
            self.transport.abort()

    def _give_up(self, cause: str) -> None:
        self.cause = cause
        self.close()
