"""The protocol on a shard's port, used between replicas, and between gateways and replicas.

    frame = length u32 | kind u8 | payload        the length covers kind and payload, at most `FRAME_BYTES_MAX`

The dialling side starts with HELLO. The other side responds with HELLO, or with REFUSED and closes the connection.
Until then only a small HELLO is accepted, and any other frame closes the connection without being read.

Replicas dial each other, and each sends only on the connection that it dialled. All messages from one replica to
another therefore share one connection, and arrive in order from a known starting point. A replica that adopts a cluster
ID sends HELLO again, before any message that depends on it. That HELLO gets no response.

Over TLS (`cluster.network.tls`), the name in a HELLO must match the name in the certificate.
"""

from __future__ import annotations

import struct
from typing import Generic, Literal

import msgspec

from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.metrics import GatewayMetrics, ShardMetrics
from trimaran.cluster.raft.messages import SnapshotChunk, SnapshotRequest
from trimaran.storage.dates import Calendar
from trimaran.storage.instants import Instant
from trimaran.storage.levels import LEVEL_MIN
from trimaran.storage.limits import OPERATION_BYTES_MAX
from trimaran.storage.operations.entry import OutcomeT_co, Query
from trimaran.storage.records.key_record import NO_RECORD, KeyPolicy, KeyRecord

VERSION = 7
"""The protocol version in a hello. It never changes, because releases are distinguished by levels (`storage.levels`).
Hellos, reports and Raft messages may gain trailing fields with defaults at any time. Any other change needs a new
level.
"""
FIRST_RELEASE = "0.1.0"
"""The release assumed for a peer that does not report one."""
FRAME_BYTES_MAX = 2 * OPERATION_BYTES_MAX
"""Maximum frame size. A frame always fits one operation of the maximum size, and may batch others up to twice that."""
HELLO_BYTES_MAX = 4096
"""Maximum frame size until the peer is identified, which limits the memory that an unknown peer can use."""
HELLO_TIMEOUT_S = 2.0
"""Timeout for a new connection to send its hello."""
GATEWAY_HEARTBEAT_S = 1.0

HELLO, REFUSED, RAFT, PING, OPERATIONS, CANCEL, OUTCOMES, REPORT, CONTROL_REQUEST, CONTROL_RESPONSE, REMOVED = range(
    1, 12
)

HEADER = struct.Struct("<IB")
CANCEL_PAYLOAD = struct.Struct("<QQ")


class Hello(msgspec.Struct, frozen=True, tag="trimaran"):
    """Identifies the sender. `role` is "replica" or "gateway", and `cluster` is its cluster ID.

    A replica also reports whether it is `initialized` (`cluster.raft.voting_eligibility`) and `blank`
    (`cluster.network.admission`), the `address` at which peers can reach it, and in `data` the random ID of its store.

    level: the level that a replica has applied. level_max: the highest level that the sender supports. migrated_index:
    the entry at which a replica's state was migrated (`cluster.replica.migration`), if it was. is_backup: the
    "gateway" is a backup process, for which a stopping node does not wait.

    storage_key: the id of the key of a replica's store; empty without encryption, and None from releases up to 0.3.0.
    key_policy: the values of `storage_key` that the replica refuses.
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
    is_backup: bool = False
    storage_key: str | None = None
    key_policy: KeyPolicy = KeyPolicy()


class MemberReport(msgspec.Struct, array_like=True, frozen=True):
    """A member as seen by one replica. Only a leader reports its match index and its snapshot progress."""

    name: str
    address: str
    voter: bool
    held_index: int | None = None
    copy_percent: int | None = None


class ScrubReport(msgspec.Struct, frozen=True):
    """One replica's scrub results since its process started. Times are in milliseconds, or 0 for never.

    `bytes` counts the bytes verified. `ended_ms` is the date at which the last complete pass ended. `began_ms` is its
    start in cluster time, which ignores steps of the clocks: compare it only with `asked_ms`. `disagreement` is set
    if the replicas' states differ and no majority agrees. `ailing` maps each replica known to be damaged to the cause.
    `damaged_messages` counts the stored messages that are damaged on every replica. `known_finding` is the result of a
    check that keeps failing although no repair helps. The replica serves in spite of both.
    """

    bytes: int = 0
    passes: int = 0
    began_ms: int = 0
    ended_ms: Instant = 0
    damages: int = 0
    repairs: int = 0
    disagreement: str | None = None
    ailing: dict[str, str] = {}
    damaged_messages: int = 0
    known_finding: str | None = None


class Notice(msgspec.Struct, array_like=True, frozen=True):
    """A problem found by one node and displayed by all nodes. See `cluster.diagnosis.problems.Finding`."""

    code: str
    severity: Literal["critical", "warning", "note"]
    what: str
    remedy: str
    node: str


class NodeKeys(msgspec.Struct, array_like=True, frozen=True):
    """The ids of the storage keys that a node has and uses. An empty id means that there is no encryption.

    configured: those in its key file, the current one first. file_error: the reason if that file is unusable.
    stores, damaged: the key of each store and of each store that was set aside, by path in the data directory.
    conversion_error: the reason why a store was not converted when the node started.
    is_beside_data: whether the file is on the same file system as the data directory.

    For seal keys, only `configured` and `file_error` are set.
    """

    configured: list[str] = []
    stores: dict[str, str] = {}
    damaged: dict[str, str] = {}
    file_error: str = ""
    conversion_error: str = ""
    is_beside_data: bool = False


class SelfChecks(msgspec.Struct, array_like=True, frozen=True):
    """The results of a node's checks of its own files, published by its first gateway through the replica's reports.

    seal_fingerprint: of the key that it seals with; empty if it has none. trouble: why it is not ready, or None.
    push_allow: its setting of that name, normalized. http_port: its port for clients, which pushers refuse to call.
    push_options: its other push settings that all nodes should share; empty if they have their defaults.
    issuers: a digest of the settings of each of its OIDC issuers, by name.
    seal_keys: None from releases up to 0.3.0. exposed_files: its secret files that other users can read or write.
    first_key: the id of its configured admin key, unless the stored key with that id has another secret.
    number: counts the gateway's checks, so that a reader can wait for a new one; 0 from releases up to 0.4.0.
    """

    seal_fingerprint: bytes = b""
    trouble: str | None = None
    notices: list[Notice] = []
    storage_keys: NodeKeys | None = None
    push_allow: str = ""
    http_port: int = 0
    push_options: str = ""
    issuers: dict[str, bytes] = {}
    seal_keys: NodeKeys | None = None
    exposed_files: list[str] = []
    first_key: str = ""
    number: int = 0


StoreState = Literal["intact", "behind", "damaged", "partial", "empty", "new", "unusable"]
"""How much of its shard's data a replica has.

intact: all of it, as far as it can tell. behind: all that it has acknowledged, and it is catching up. damaged: it is
waiting for a repair. In the other states it cannot vote in an existing cluster. partial: it started empty or lost
entries, and no leader has admitted it yet. empty: the same, but without any entry. new: it has no entry, and no record
that its cluster was founded. unusable: its store does not open.
"""


class ClockMismatch(msgspec.Struct, array_like=True, frozen=True):
    """From a leader of release 0.3.0: the wall clocks are `ahead_s` ahead of cluster time, or behind if negative.

    wait_s: for how long it still refuses sends and receives because of that, or None if it serves.
    """

    ahead_s: int
    wait_s: int | None = None


class Report(msgspec.Struct, array_like=True, frozen=True):
    """A replica's status, which it sends to gateways on every change and periodically.

    serving: whether it is the leader and accepts operations. has_quorum: whether it is in contact with a majority.
    not_ready_reason: one sentence, or None if it is ready.
    members: the membership in effect here. members_version: a counter that increases when that changes.
    is_removed: whether it has been permanently removed from the cluster.
    access_index: the last applied entry that created or revoked an access key.
    full_reason: why it has no space for new messages although it is ready, or None.
    level: the level that it has applied. level_max: the highest level that its `release` supports.
    has_old_idempotency_keys: whether idempotency records from before a store migration may still exist.
    checks: None until the node has published any. Release 0.1.0 never does.
    map_version: in shard 0, the version of the applied shard map.
    fenced: for a copy that has applied the fence of its split, the index of that entry and the ID of its store.
    snapshot_error: the latest failure of the snapshot transfer that it is retrying, or None.
    store_state: None from releases up to 0.2.0. So is is_at_size_limit: whether it is full because of the store's
    size limit, and not of the disk.
    blank_peers, initialized_peers: while it knows no leader, the connected replicas whose hellos say so. Gateways
    cannot connect between a blank node and any other, so they learn of each other only from these.
    clock_skews_s: on a leader, how far each voter's wall clock is ahead of the calendar, if it persistently differs.
    slow_sync_ms: while its disk is slow, the least that each of its latest syncs has taken.
    is_stopping: whether it only waits for its node's gateways and pusher to finish.
    key_record: in shard 0, the applied record of storage keys and seal keys, as of `access_index`.
    clock_ms: on a serving leader, the cluster time; 0 from releases up to 0.3.0. calendar_offset_ms: how far the
    calendar is ahead of it. may_clock_be_behind: whether its wall clock could not show a downtime.
    silent_gateways: in shard 0, how many of its node's gateways do not respond. commit_s: the whole seconds that its
    last commit took. Both are 0 from releases up to 0.4.0.
    connected_peers: the replicas that it is connected to; empty from releases up to 0.5.0.
    """

    node: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    serving: bool
    has_quorum: bool
    not_ready_reason: str | None
    cluster: str = ""
    members_version: int = 0
    members: list[MemberReport] = []
    is_removed: bool = False
    scrub: ScrubReport = ScrubReport()
    access_index: int = 0
    full_reason: str | None = None
    release: str = FIRST_RELEASE
    level: int = LEVEL_MIN
    level_max: int = LEVEL_MIN
    has_old_idempotency_keys: bool = False
    checks: SelfChecks | None = None
    map_version: int = 0
    fenced: tuple[int, str] | None = None
    snapshot_error: str | None = None
    store_state: StoreState | None = None
    is_at_size_limit: bool | None = None
    blank_peers: list[str] = []
    initialized_peers: list[str] = []
    clock_mismatch: ClockMismatch | None = None
    clock_skews_s: dict[str, int] = {}
    slow_sync_ms: int = 0
    is_stopping: bool = False
    key_record: KeyRecord = NO_RECORD
    clock_ms: int = 0
    calendar_offset_ms: int = 0
    may_clock_be_behind: bool = False
    silent_gateways: int = 0
    commit_s: int = 0
    connected_peers: list[str] = []


class DigestRequest(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Requests the digest of this replica's state, whether or not it is the leader. Response: `DigestResponse`."""

    number: int


class LocalReadRequest(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Runs a query on this replica's applied state, however stale that is. Response: `LocalReadResponse`."""

    number: int
    query: Query


class LocalReadResponse(msgspec.Struct, Generic[OutcomeT_co], array_like=True, frozen=True, tag=2):
    """The result of a local read, from the state as of `applied_index` (`cluster.replica.staleness`).

    `block` holds the bodies that belong to a `Page`. `staleness_ms` is None if this replica has not learned the commit
    index since it started.
    """

    number: int
    outcome: OutcomeT_co
    block: bytes
    applied_index: int
    staleness_ms: int | None


class MemberChangeRequest(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Requests a membership change. The leader sends a `MemberChangeResponse`, and other replicas ignore it."""

    number: int
    verb: Literal["add", "remove", "move"]
    name: str
    address: str = ""


class MemberChangeResponse(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Confirms that a membership change is committed, or gives the reason for refusing it (`ChangeRefusedError`)."""

    number: int
    code: str = ""
    detail: str = ""


class DigestResponse(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The digest of the state as of `applied_index`. If it could not be computed, `error` has the reason."""

    number: int
    applied_index: int
    digest: bytes
    records: int
    error: str | None = None


class ScrubRequest(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Asks the leader to start a scrub pass as soon as any current one has ended. Response: `ScrubResponse`."""

    number: int


class ScrubResponse(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Confirms that a scrub pass will start after `asked_ms`, unless `error` gives a reason why it cannot."""

    number: int
    error: str | None
    asked_ms: int = 0


class MetricsRequest(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """Submits the metrics of the gateway `name`, and requests this replica's. Response: `MetricsResponse`."""

    number: int
    name: str
    own: GatewayMetrics


class MetricsResponse(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The replica's metrics, and the latest metrics of each connected gateway of this node, by name."""

    number: int
    shard: ShardMetrics
    gateways: dict[str, GatewayMetrics]


class AuditRequest(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """Submits a gateway's audit records, and requests the node's latest ones. Response: `AuditResponse`."""

    number: int
    records: list[ChangeRecord]
    limit: int


class AuditResponse(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """The latest records of a node's audit log, newest first."""

    number: int
    records: list[ChangeRecord]


class ResyncRequest(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """Asks this replica to replace its state with a snapshot from `source`. Response: `ResyncResponse`.

    Only for a replica whose `level_max` is at least `RESYNC_LEVEL`. The cluster's level does not matter.
    """

    number: int
    source: str


class ResyncResponse(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """Confirms that the replica has stopped serving from its state, and will replace it."""

    number: int


class PublishChecks(msgspec.Struct, array_like=True, frozen=True, tag=130):
    """Passes a node's checks from a gateway to its own replica, which runs the same release. There is no response."""

    number: int
    checks: SelfChecks


class GatewayHeartbeat(msgspec.Struct, array_like=True, frozen=True, tag=133):
    """Shows a gateway's own replica that the gateway with this `number` is serving. There is no response."""

    number: int


class KeyUsageRequest(msgspec.Struct, array_like=True, frozen=True, tag=131):
    """Reports when access keys were used. Unless `number` is 0, it requests a `KeyUsageResponse`.

    Like `ResourcesRequest`, only for a replica whose `level_max` is above `LEVEL_MIN`.
    """

    number: int
    used_ms: dict[str, int] = {}


class KeyUsageResponse(msgspec.Struct, array_like=True, frozen=True, tag=131):
    """The last use of each access key that the replica knows of, in Unix milliseconds."""

    number: int
    used_ms: dict[str, int]


class ResourcesRequest(msgspec.Struct, array_like=True, frozen=True, tag=132):
    """Requests a node's use of disk and memory. Response: `ResourcesResponse`."""

    number: int


class ResourcesResponse(msgspec.Struct, array_like=True, frozen=True, tag=132):
    """The size of a replica's store, the free space for it, and the resident memory of the replica and its gateways.

    cpu_s: the CPU time of the replica's process. spare_bytes: the free space for one more replica on this node, without
    the reserves. shard_ports: the ports on which this node may run replicas of data shards.
    """

    number: int
    store_bytes: int
    free_bytes: int
    memory_bytes: int
    cpu_s: float = 0.0
    spare_bytes: int = 0
    shard_ports: list[int] = []


class HandoverRequest(msgspec.Struct, array_like=True, frozen=True, tag=140):
    """Asks the leader of a data shard to hand over to the replica `to`. There is no response."""

    number: int
    to: str


class PresenceUpdate(msgspec.Struct, array_like=True, frozen=True, tag=150):
    """Changes the consumers that are subscribed through this gateway, each given as (queue, name). No response.

    Only for a replica whose `level_max` is at least `PRESENCE_LEVEL`.
    """

    number: int
    arrived: list[tuple[str, str]]
    left: list[tuple[str, str]]


class ClientProcess(msgspec.Struct, array_like=True, frozen=True, order=True, cache_hash=True, gc=False):
    """A client's host and process id as it states them, its address, and its access key."""

    host: str = ""
    pid: int = 0
    address: str = ""
    key: str = ""


LiveConsumer = tuple[str, str, ClientProcess]
"""A queue, a consumer's name, and its process."""


class ConsumersRequest(msgspec.Struct, array_like=True, frozen=True, tag=151):
    """Asks the gateways for the consumers of `queues`, and for the holders of `leases`: message ids by token."""

    number: int
    queues: set[str]
    leases: dict[int, set[int]]


class ConsumersReport(msgspec.Struct, array_like=True, frozen=True, tag=152):
    """A gateway's reply to a relayed `ConsumersRequest`. The keys of `holders` are a token and a message id."""

    number: int
    consumers: list[LiveConsumer]
    holders: dict[tuple[int, int], ClientProcess]
    is_complete: bool = True


class ConsumersResponse(msgspec.Struct, array_like=True, frozen=True, tag=151):
    """The node of each gateway that was asked, and its report if that arrived in time."""

    number: int
    reports: list[tuple[str, ConsumersReport | None]]


class BackupSnapshotRequest(msgspec.Struct, array_like=True, frozen=True, tag=20):
    """Requests snapshot data for a backup. Response: `BackupSnapshotResponse`s.

    With `keeps_log`, the replica retains the log that follows the snapshot. Like `BackupLogRequest`, this is only for a
    replica whose `level_max` is at least `BACKUP_LEVEL`. The cluster's level does not matter.
    """

    number: int
    request: SnapshotRequest
    keeps_log: bool


class BackupSnapshotResponse(msgspec.Struct, array_like=True, frozen=True, tag=20):
    """One chunk from the replica `node`."""

    number: int
    node: str
    chunk: SnapshotChunk


class BackupLogRequest(msgspec.Struct, array_like=True, frozen=True, tag=21):
    """Requests about `size` bytes of the applied entries after index `after`. Response: `BackupLogResponse`.

    The replica retains the log after `keep_after`, within limits (`cluster.replica.backup_source`).
    expected: the term of the entry `after`, and a cluster time that it does not exceed.
    """

    number: int
    after: int
    size: int
    keep_after: int | None
    expected: tuple[int, int] | None = None


class BackupLogResponse(msgspec.Struct, array_like=True, frozen=True, tag=21):
    """The requested entries as (term, payload), or None if the replica `node` cannot supply them.

    is_current: whether it is the leader and has applied every acknowledged write. clock_ms: its calendar time.
    data_shards: in shard 0, those of the applied map. is_encrypted: whether its store is.
    calendar: gives the dates of the entries. requires_encryption: in shard 0, whether the cluster does.
    downtime_ms: the part of cluster time that was counted while all replicas were down.
    """

    number: int
    node: str
    entries: list[tuple[int, bytes]] | None
    applied_index: int = 0
    is_current: bool = False
    clock_ms: int = 0
    data_shards: list[int] = []
    is_encrypted: bool = False
    calendar: Calendar = Calendar()
    requires_encryption: bool = False
    downtime_ms: int = 0


class BackupHoldRequest(msgspec.Struct, array_like=True, frozen=True, tag=30):
    """Asks a leader to begin or to release a hold (`cluster.backup.cut`). Response: `BackupHoldResponse`."""

    number: int
    is_release: bool


class BackupHoldResponse(msgspec.Struct, array_like=True, frozen=True, tag=30):
    """Confirms a hold or its release, unless there is a `refusal`, which is a sentence without its subject.

    index: the last entry before the hold. data_shards: in shard 0, those of the applied map.
    """

    number: int
    refusal: str = ""
    index: int = 0
    data_shards: list[int] = []


BackupRequest = BackupSnapshotRequest | BackupLogRequest | BackupHoldRequest
BackupResponse = BackupSnapshotResponse | BackupLogResponse | BackupHoldResponse

ControlRequest = (
    DigestRequest
    | LocalReadRequest
    | MemberChangeRequest
    | ScrubRequest
    | MetricsRequest
    | AuditRequest
    | ResyncRequest
    | PublishChecks
    | GatewayHeartbeat
    | KeyUsageRequest
    | ResourcesRequest
    | HandoverRequest
    | PresenceUpdate
    | ConsumersRequest
    | ConsumersReport
    | BackupRequest
)
ControlResponse = (
    DigestResponse
    | LocalReadResponse
    | MemberChangeResponse
    | ScrubResponse
    | MetricsResponse
    | AuditResponse
    | ResyncResponse
    | KeyUsageResponse
    | ResourcesResponse
    | ConsumersResponse
    | BackupResponse
)
control_request_decoder: msgspec.msgpack.Decoder[ControlRequest] = msgspec.msgpack.Decoder(ControlRequest)
control_response_decoder: msgspec.msgpack.Decoder[ControlResponse] = msgspec.msgpack.Decoder(ControlResponse)
hello_decoder = msgspec.json.Decoder(Hello)
report_decoder = msgspec.msgpack.Decoder(Report)


def frame(kind: int, *payload: bytes | memoryview) -> bytes:
    """Encode one frame."""
    return b"".join((HEADER.pack(1 + sum(map(len, payload)), kind), *payload))
