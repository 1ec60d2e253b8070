"""Stores the records of idempotency keys, and of the dedup ids of queues and topics.

These keys and ids are usually random. If each record were stored under its own key, every insertion and every deletion
would rewrite a different page of the database. From cluster level 11 on, a new record is therefore *appended*: its
database key is prefixed with a sequence number, so that records sort in order of arrival. Dozens of consecutive records
then share one page. An in-memory index (`storage.base.key_index`) maps each record's own key to the prefixed key.

The index has a maximum size. While the index is full, new records are stored under their own keys, as they are below
level 11. Where a record is stored never changes the outcome of an operation.

A record's key ends with the digest of its id, which may be the digest of a body. Database keys are never encrypted, so
a bare digest would confirm a guess. An encrypted leader therefore gives its shard a secret that keys these digests
(`cluster.replica.upgrades`). A lookup also tries the earlier secrets, for as long as their records can last.
"""

from functools import lru_cache
from hashlib import blake2b

from trimaran.storage import keys, records
from trimaran.storage.base.key_index import APPENDED
from trimaran.storage.base.protocols import State
from trimaran.storage.levels import APPENDED_IDS_LEVEL
from trimaran.storage.limits import APPENDED_IDS_MAX, APPENDED_LONG_IDS_MAX, BATCH_MESSAGES_MAX, KEY_WINDOW_MS
from trimaran.storage.records.key_record import NO_SECRETS, DigestSecrets, decode_digest_secrets
from trimaran.storage.settings import LIMITS
from trimaran.storage.work.unit_of_work import UnitOfWork

_PREFIXES = (APPENDED, b"k", b"u", b"P")
"""The key prefixes of all records of this module."""


def read_digest_secrets(state: State) -> DigestSecrets:
    """Read the secrets that key the shard's digests. There are none until it has had an encrypted leader."""
    found = state.get(keys.DIGEST_SECRETS)
    return NO_SECRETS if found is None else decode_digest_secrets(found)


def renew_secret(work: UnitOfWork, secret: bytes, refused: list[str]) -> None:
    """Key new digests with `secret`. The existing records are found until the longest possible window has ended."""
    before = read_digest_secrets(work.state)
    earlier = []
    if any(work.state.first(prefix) for prefix in _PREFIXES):
        earlier.append((before.current, work.now_ms + LIMITS["dedup_window_ms"][1]))
        earlier += [(old, until_ms) for old, until_ms in before.earlier if until_ms > work.now_ms]
    work.state.put(keys.DIGEST_SECRETS, records.encode(DigestSecrets(secret, refused, earlier)))


def stored_forms(state: State, *digests: bytes) -> list[bytes]:
    """Return what stands for each digest in the key of a new record."""
    secret = read_digest_secrets(state).current
    return [_keyed(digest, secret) for digest in digests]


@lru_cache(maxsize=BATCH_MESSAGES_MAX)  # a new id is first looked up, and then stored
def _keyed(digest: bytes, secret: bytes) -> bytes:
    return blake2b(digest, key=secret, digest_size=16).digest() if secret else digest


def find(state: State, now_ms: int, prefix: bytes, *digests: bytes) -> tuple[bytes, bytes] | None:
    """Return the stored form and the record of one of the digests, or None. A record's key is `prefix` and that form.

    The keys that the in-memory index gives are tried first. A record that is not in the index is under its own key.
    """
    secrets = read_digest_secrets(state)
    candidates = state.key_index.candidates
    for secret in (secrets.current, *[old for old, until_ms in secrets.earlier if until_ms > now_ms]):
        for digest in digests:
            stored = _keyed(digest, secret)
            for key in (*candidates(prefix + stored), prefix + stored):
                if (found := state.get(key)) is not None:
                    return stored, found
    return None


def add(work: UnitOfWork, key: bytes, record: bytes, window_ms: int) -> None:
    """Store a record for `key`. No record for `key` may exist yet.

    `window_ms` is roughly how long the caller will keep the record before deleting it.
    """
    count_max = APPENDED_IDS_MAX if window_ms <= KEY_WINDOW_MS else APPENDED_LONG_IDS_MAX
    if work.level >= APPENDED_IDS_LEVEL and work.state.key_index.count < count_max:
        key = APPENDED + keys.u64(work.next_position) + key
        work.next_position += 1
    work.state.put(key, record)


def delete(state: State, key: bytes) -> None:
    """Delete the record of `key`. A missing record is not an error."""
    index = state.key_index
    count = index.count
    for stored in index.candidates(key):
        state.delete(stored)
    if index.count == count:
        state.delete(key)
