"""The Python names through which the golden files are compared with the product.

The golden files hold bytes, tags and labels. After you rename or move something in the product, change this file and
leave the golden files as they are. The labels in quotes must stay.
"""

from collections.abc import Iterator
from pathlib import Path

from trimaran.cluster import metrics
from trimaran.cluster.network import wire
from trimaran.cluster.raft import membership
from trimaran.cluster.raft import messages as raft_messages
from trimaran.cluster.raft.clock import ClockOffsets, ClockReference
from trimaran.cluster.replica import identity
from trimaran.storage import keys, machine, properties, records, settings
from trimaran.storage import limits as _limits
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.dates import Calendar
from trimaran.storage.levels import LEVEL_MAX, LEVEL_MIN, LEVEL_SERVED, RELEASED_LEVEL, read_level
from trimaran.storage.log import format as log_format
from trimaran.storage.log.body_export import PartialEntry
from trimaran.storage.operations import entry, refusals
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.command import level_of
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.search import SearchContent
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.summary import digest_of
from trimaran.storage.records import authorities, owners, push, shards, workflows
from trimaran.storage.records.references import Reference

__all__ = [
    "LEVEL_MAX",
    "LEVEL_MIN",
    "LEVEL_SERVED",
    "RELEASED_LEVEL",
    "CreateAccessKey",
    "MemoryStore",
    "RaiseLevel",
    "answer",
    "digest_of",
    "level_of",
    "log_format",
    "machine",
    "read_level",
    "refusals",
]

RENAMED = {
    "GIVE_WAY_OWN_CHUNKS": "EVICTION_OWN_CHUNKS",
    "GIVE_WAY_STEPS_MAX": "EVICTION_STEPS_MAX",
    "GO_FIRST_DOUBLINGS_MAX": "REQUEUE_DOUBLINGS_MAX",
    "INDEXING_LOOKS_MAX": "INDEXING_PASSES_MAX",
    "KEYS_BYTES_ROOMY": "KEYS_BYTES_SOFT_MAX",
    "LATE_NAMES": "RESERVED_NAMES",
    "PARTIES_MAX": "REGISTRATIONS_MAX",
    "PARTY_SEEN_STEP_MS": "LAST_SEEN_STEP_MS",
    "PARTY_TEXT_BYTES_MAX": "REGISTRATION_TEXT_BYTES_MAX",
    "TAKEABLE_CHUNKS_MAX": "RECEIVABLE_CHUNKS_MAX",
    "UNIQUE_LOOKS_MAX": "UNIQUE_CHECKS_MAX",
    "late_name_key": "reserved_name_key",
    "memory_key": "idempotency_record_key",
    "owner_key": "idempotency_bytes_key",
    "party_key": "registration_key",
    "party_prefix": "registration_prefix",
    "used_key": "idempotency_batch_key",
}
"""Limits, key constants and key functions that were renamed: the name in the golden files, and the name today."""

REMOVED = {
    "chunk_timer_key",
    *("FILTER_BODY_BYTES_MAX", "FILTER_BODY_NESTING_MAX", "FILTER_BODY_BRACKETS_MAX", "INDEXING_BODY_BYTES_MAX"),
}
"""A key function whose keys another function builds, and limits that only the leader read, before it wrote an entry."""

UNSENT = {
    *(f"outcome no longer takes tag {tag}" for tag in (111, 130, 150, 223)),
    *(f"LocalReadResponse.outcome no longer takes tag {tag}" for tag in (111, 130, 150, 223)),
    "Report.unused no longer takes a struct",
    "Report.release had the default ['0.1.0'], has ['']",
}
"""Differences from released schemas in what is never stored, and is not sent at a served level. Never reuse a tag."""

CORRECTED_QUERIES = {SearchContent.__struct_config__.tag: "It ignored case only in ASCII, and missed JSON fields."}
"""Tags of queries whose recorded answers were wrong, each with the reason. Answers are not replicated state."""

TIMER_PREFIXES = (b"d", b"T")
"""Prefixes of the keys of timers: those set at level 7, and those set later."""

REQUESTS = {"operation": entry.Change, "query": entry.Query}
"""Types that may gain fields at a new level, behind `level_of`."""

STORED = {
    "outcome": entry.Outcome,
    "queue settings": settings.QueueSettings,
    "message properties": properties.Properties,
    "record: access": records.AccessSummary,
    "record: access key": records.AccessKey,
    "record: extended access key": records.ExtendedAccessKey,
    "record: edited access key": records.EditedAccessKey,
    "record: emptied access": records.EmptiedAccessSummary,
    "record: activity": records.Activity,
    "record: losses": records.queues.Losses,
    "record: ledger": records.queues.Ledger,
    "record: digest secrets": records.key_record.DigestSecrets,
    "record: batch start": records.queues.BatchStart,
    "record: throttle": records.queues.Throttle,
    "record: topic counts": records.topics.TopicCounts,
    "record: used ids": records.queues.UsedIds,
    "record: chunk": records.Chunk,
    "record: strict subscription": records.topics.StrictSubscription,
    "record: chunk with sender": records.messages.ChunkWithSender,
    "record: consumer filter": records.ConsumerFilter,
    "record: dedup": records.Dedup,
    "record: moved dedup": records.queues.MovedDedup,
    "record: forward": records.Forward,
    "record: group": records.Group,
    "record: rate window": records.queues.RateWindow,
    "record: reference": Reference,
    "record: sweep": records.queues.Sweep,
    "record: history": records.History,
    "record: idempotency key": records.IdempotencyRecord,
    "record: lifetime": records.Lifetime,
    "record: dated lifetime": records.DatedLifetime,
    "record: aged lifetime": records.AgedLifetime,
    "record: calendar": Calendar,
    "meta: clock reference": ClockOffsets,
    "meta: clock reference with evidence": ClockReference,
    "record: membership": membership.Membership,
    "record: migration": records.Migration,
    "record: last backup": records.LastBackup,
    "record: restore": records.Restore,
    "record: note": records.Note,
    "record: note with sender": records.NoteWithSender,
    "record: original": records.Original,
    "record: party": records.Registration,
    "record: placement": shards.Placement,
    "record: authority": authorities.Authority,
    "record: sponsor": authorities.Sponsor,
    "record: owner": owners.ResourceOwner,
    "record: push target": push.PushTarget,
    "record: queue": records.Queue,
    "record: quota": records.Quota,
    "record: redrive": records.Redrive,
    "record: routes": records.Routes,
    "record: schedule": records.Schedule,
    "record: tracked schedule": records.TrackedSchedule,
    "record: retrying schedule": records.tasks.RetryingSchedule,
    "record: selective redrive": records.tasks.SelectiveRedrive,
    "record: session": records.Session,
    "record: shard": records.Shard,
    "record: shard map": shards.ShardMap,
    "record: subscription": records.Subscription,
    "record: topic": records.Topic,
    "record: usage": records.Usage,
    "record: workflow": workflows.Workflow,
    "record: workflow catalog": workflows.Catalog,
    "record: workflow node": workflows.Node,
    "record: workflow step details": workflows.StepDetails,
    "record: workflow signal": workflows.Signal,
    "file: identity": identity.Identity,
    "file: segment head": log_format.SegmentHeader,
    "file: segment tail": log_format.Footer,
    "file: compacted cover": log_format.Coverage,
}
"""Types whose bytes are stored. Outcomes are among them: sessions and idempotency records hold them encoded."""

WIRE = {
    "wire: hello": wire.Hello,
    "wire: report": wire.Report,
    "wire: question": wire.ControlRequest,
    "wire: answer": wire.ControlResponse,
    "wire: raft message": raft_messages.Message,
    "wire: snapshot bodies": PartialEntry,
}
"""Types that nodes exchange. An older node ignores trailing fields, so these may gain fields with defaults."""

STRUCT_MODULES = tuple(module.__name__ for module in (records, settings, wire, raft_messages, metrics))
"""Every struct in these modules and packages must be reachable from the types above."""

FRAME_KINDS = {
    "hello": wire.HELLO,
    "refused": wire.REFUSED,
    "raft": wire.RAFT,
    "ping": wire.PING,
    "operations": wire.OPERATIONS,
    "cancel": wire.CANCEL,
    "outcomes": wire.OUTCOMES,
    "report": wire.REPORT,
    "question": wire.CONTROL_REQUEST,
    "answer": wire.CONTROL_RESPONSE,
    "removed": wire.REMOVED,
}
LAYOUTS = {
    "wire version": wire.VERSION,
    "frame header": wire.HEADER.format,
    "cancel frame": wire.CANCEL_PAYLOAD.format,
    "entry header": entry.ENTRY_HEADER.format,
    "entry kind": entry.ENTRY_KIND,
    "item header": entry.ITEM_HEADER.format,
}
REDRIVE_PREFIX = keys.redrive_prefix(0)[:1]


def redrive_cause(record: bytes) -> str:
    return records.decode_redrive(record).cause


def records_in(store: MemoryStore) -> Iterator[tuple[bytes, bytes]]:
    """The same as `store.scan(b"")`, without any Python code for each record."""
    return zip(store._keys, map(store._state.values.__getitem__, store._keys), strict=True)


def open_store(node_directory: Path, **options) -> DiskStore:
    known = identity.read(node_directory)
    name = identity.store_name(0, known.node, known.cluster)
    return DiskStore(node_directory / "shard-0", bytes_max=64 << 20, identity=name, **options)


def limits() -> dict[str, int]:
    """The limits of the rules, by the names that the golden files have."""
    former = {"RETRY_AFTER_MS_MAX": "PUSH_PAUSE_MS_MAX"}
    return {former.get(name, name): value for name, value in vars(_limits).items() if name.isupper()}
