"""Those who ask: gateways and what they are remembered for, access keys, quotas, producers and consumers."""

from __future__ import annotations

import msgspec


class Session(msgspec.Struct, array_like=True):
    """A gateway's run."""

    below: int = 0
    """It has its answers to every `seq` below this."""
    last_seen_ms: int = 0
    """When it last proposed something."""
    top: int = 0
    """The greatest `seq` whose outcome was remembered."""


class IdempotencyRecord(msgspec.Struct, array_like=True):
    """The encoded outcome of an operation under an `Idempotency-Key`, and the digest of its request."""

    fingerprint: bytes
    outcome: bytes


class AccessSummary(msgspec.Struct, array_like=True, frozen=True):
    """The access keys as a whole."""

    keys: int = 0
    admins: int = 0
    """Those of them that are an admin's."""
    changed_index: int = 0
    """The log entry that last made or revoked one."""


class AccessKey(msgspec.Struct, array_like=True, frozen=True):
    """An access key."""

    id: str
    sealed: bytes
    """Its secret, sealed by a key that only gateways have."""
    roles: list[str]
    queues: list[str]
    """Patterns for names of queues."""
    note: str = ""
    created_ms: int = 0


class Quota(msgspec.Struct, array_like=True, frozen=True):
    """A limit for those whose names `pattern` is for, or for the access key whose id it is. 0: no limit."""

    pattern: str
    queues: int = 0
    topics: int = 0
    schedules: int = 0
    parties: int = 0
    stored_bytes: int = 0
    requests_per_s: int = 0


class Usage(msgspec.Struct, array_like=True):
    """A count of what an access key has, or of what there is of a quota."""

    queues: int = 0
    topics: int = 0
    schedules: int = 0
    parties: int = 0
    stored_bytes: int = 0
    """Only where a quota limits them."""


class Registration(msgspec.Struct, array_like=True):
    """A registered producer or consumer."""

    id: str
    name: str
    type: str
    created_ms: int
    seen_ms: int = 0
    """When it last sent, or was delivered something, to the minute; 0: never."""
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
