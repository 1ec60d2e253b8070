"""Records about clients: gateway sessions, idempotency keys, access keys, quotas, producers and consumers."""

from __future__ import annotations

import msgspec

from trimaran.storage.instants import Instant


class Session(msgspec.Struct, array_like=True):
    """One run of a gateway process."""

    below: int = 0
    """The gateway has received the outcome of every `seq` below this."""
    last_seen_ms: int = 0
    """When an operation of the session was last applied."""
    top: int = 0
    """The greatest `seq` whose outcome was stored."""


class IdempotencyRecord(msgspec.Struct, array_like=True):
    """The encoded outcome of an operation under an `Idempotency-Key`, and the digest of its request."""

    fingerprint: bytes
    outcome: bytes


class AccessSummary(msgspec.Struct, array_like=True, frozen=True):
    """Counters for all access keys."""

    keys: int = 0
    admins: int = 0
    """The number of admin keys."""
    changed_index: int = 0
    """The index of the log entry that last created or revoked a key, or changed a quota."""


class AccessKey(msgspec.Struct, array_like=True, frozen=True):
    """An access key."""

    id: str
    sealed: bytes
    """The secret, sealed with a key that only gateways have."""
    roles: list[str]
    queues: list[str]
    """Patterns for the queue names that the key may access."""
    note: str = ""
    created_ms: Instant = 0


class Quota(msgspec.Struct, array_like=True, frozen=True):
    """Limits for the names that match `pattern`, or for the access key with that id. 0 means unlimited."""

    pattern: str
    queues: int = 0
    topics: int = 0
    schedules: int = 0
    parties: int = 0
    stored_bytes: int = 0
    requests_per_s: int = 0


class Usage(msgspec.Struct, array_like=True):
    """The resources that an access key owns, or that a quota's pattern matches."""

    queues: int = 0
    topics: int = 0
    schedules: int = 0
    parties: int = 0
    stored_bytes: int = 0
    """Counted only if a quota limits stored bytes."""


class Registration(msgspec.Struct, array_like=True):
    """A registered producer or consumer."""

    id: str
    name: str
    type: str
    created_ms: Instant
    seen_ms: Instant = 0
    """When it last sent or received a message, to the minute; 0 if never."""
    owner: str = ""
    """The access key that registered it."""


decode_session = msgspec.msgpack.Decoder(Session).decode
decode_outcomes = msgspec.msgpack.Decoder(list[bytes]).decode
decode_idempotency_record = msgspec.msgpack.Decoder(IdempotencyRecord).decode
decode_access = msgspec.msgpack.Decoder(AccessSummary).decode
decode_access_key = msgspec.msgpack.Decoder(AccessKey).decode
decode_quotas = msgspec.msgpack.Decoder(list[Quota]).decode
decode_usage = msgspec.msgpack.Decoder(Usage).decode
decode_registration = msgspec.msgpack.Decoder(Registration).decode
