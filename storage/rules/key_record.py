"""Rules for the record of storage keys and seal keys, and for resealing secrets.

A change of the record counts as a change of the access keys, so that every gateway learns of it immediately.
"""

from msgspec.structs import replace

from trimaran.storage import keys, records
from trimaran.storage.levels import KEY_RECORD_LEVEL
from trimaran.storage.lookup import find_push_target, read_key_record
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.key_record import (
    KeyRecordOperation,
    RecordKeys,
    RenewDigestSecret,
    RequireEncryption,
    ResealPushTarget,
    ResealSecret,
)
from trimaran.storage.operations.refusals import MALFORMED, Refused
from trimaran.storage.records.key_record import KEYS_MAX, KeyHistory, KeyRecord, RecordedKey
from trimaran.storage.roles import KEY_ID
from trimaran.storage.rules.access_keys import touch
from trimaran.storage.rules.push_versions import store_target
from trimaran.storage.work import identifiers
from trimaran.storage.work.unit_of_work import UnitOfWork


def apply(work: UnitOfWork, operation: KeyRecordOperation) -> Done | Refused:
    """Change the record, or reseal or renew a secret."""
    if work.level < KEY_RECORD_LEVEL:
        return Refused(MALFORMED)
    match operation:
        case RecordKeys():
            record = read_key_record(work.state)
            history = _after(record.of(operation.kind), operation, work.date_ms)
            _put(work, replace(record, **{operation.kind: history}))
        case RequireEncryption():
            record = read_key_record(work.state)
            if record.requires_encryption != operation.is_required:
                _put(work, replace(record, requires_encryption=operation.is_required, decided_ms=work.date_ms))
        case RenewDigestSecret():
            identifiers.renew_secret(work, operation.secret, operation.refused)
        case ResealSecret(kind="access-key"):
            _reseal_access_key(work, operation)
        case ResealSecret():
            _reseal_signing_key(work, operation)
        case ResealPushTarget():
            target = find_push_target(work.state, operation.queue)
            if target is not None and target.settings.endpoint == operation.old:
                # The new version keeps a concurrent change from writing the old endpoint back.
                store_target(work, replace(target, settings=replace(target.settings, endpoint=operation.new)))
    return Done()


def _after(history: KeyHistory, operation: RecordKeys, date_ms: int) -> KeyHistory:
    current = operation.current
    if current in history.retired or (operation.retires and current != history.current):
        return history
    known = {key.id: key for key in history.keys}
    changed = []
    for key_id in list(dict.fromkeys((current, *known, *operation.others)))[:KEYS_MAX]:
        is_retired = operation.retires or key_id in history.retired
        key = RecordedKey(key_id, "current" if key_id == current else "retired" if is_retired else "replaced", date_ms)
        before = known.get(key_id, key)
        changed.append(before if before.state == key.state else key)
    return KeyHistory(changed)


def _put(work: UnitOfWork, record: KeyRecord) -> None:
    if record != read_key_record(work.state):
        work.state.put(keys.KEY_RECORD, records.encode(replace(record, version=record.version + 1)))
        touch(work)


def _reseal_access_key(work: UnitOfWork, operation: ResealSecret) -> None:
    found = work.state.get(keys.access_key(operation.id)) if KEY_ID.fullmatch(operation.id) else None
    if found is not None and (key := records.decode_access_key(found)).sealed == operation.old:
        work.state.put(keys.access_key(key.id), records.encode(replace(key, sealed=operation.new)))
        touch(work)


def _reseal_signing_key(work: UnitOfWork, operation: ResealSecret) -> None:
    if (found := work.state.get(keys.SEALED_SIGNING_KEYS)) is not None:
        stored = records.decode_sealed_signing_keys(found)
        changed = [replace(key, sealed=operation.new) if key.sealed == operation.old else key for key in stored]
        work.state.put(keys.SEALED_SIGNING_KEYS, records.encode(changed))
