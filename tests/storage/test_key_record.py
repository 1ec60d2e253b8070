"""The rules for the record of storage keys and seal keys, and for resealing."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.api.fake_client import FakeClient
from tests.storage.model.key_record import RecordedKeys
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.operations.access_keys import CreateAccessKey, ListAccessKeys
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.key_record import RecordKeys, RequireEncryption, ResealSecret
from trimaran.storage.operations.refusals import MALFORMED, Refused
from trimaran.storage.queries.answer import answer
from trimaran.storage.records.key_record import KEYS_MAX

ADMIN = "TRIADMINADMINADMIN01"
OLD, NEW = "0" * 8, "1" * 8
BACK = RecordKeys("seal", OLD)
IDS = st.sampled_from([f"{number:08x}" for number in range(KEYS_MAX + 4)])
OPERATIONS = st.builds(RequireEncryption, st.booleans()) | st.builds(
    RecordKeys, st.sampled_from(["storage", "seal"]), IDS, st.lists(IDS, max_size=KEYS_MAX - 1), st.booleans()
)


@given(st.lists(st.tuples(OPERATIONS, st.booleans()), max_size=12))
@example([(RecordKeys("seal", NEW, [OLD]), False), (RecordKeys("seal", NEW, [], True), False), (BACK, False)])
def test_key_record_follows_the_naive_model_and_announces_each_change(steps):
    client, model = FakeClient(), RecordedKeys()
    for drawn, is_for_current in steps:
        before, index = client.key_record(), client.access_index()
        operation = drawn
        if is_for_current and isinstance(drawn, RecordKeys) and (current := before.of(drawn.kind).current):
            operation = RecordKeys(drawn.kind, current, drawn.others, drawn.retires)
        client.now_ms += 1000
        assert client._apply(operation).outcome == Done()
        model.do(operation, client.now_ms)
        after = client.key_record()
        for kind, known in model.keys.items():
            assert [(key.id, (key.state, key.since_ms)) for key in after.of(kind).keys] == list(known.items())
        assert (after.requires_encryption, after.decided_ms) == model.requirement
        assert (after.version > before.version) == (after != before) == (client.access_index() > index)


@pytest.mark.parametrize(
    "operation",
    [
        RecordKeys("seal", ""),
        RecordKeys("seal", "0" * 17),
        RecordKeys("seal", "0" * 8, ["0" * 7]),
        RecordKeys("seal", "0" * 8, ["1" * 8] * KEYS_MAX),
        ResealSecret("signing-key", "", b"", b""),
        ResealSecret("access-key", ADMIN, b"old", b"longer"),
    ],
)
def test_key_record_refuses_malformed_operations(operation):
    assert FakeClient()._apply(operation).outcome == Refused(MALFORMED)


def test_key_record_needs_its_level():
    client = FakeClient()
    client.store = MemoryStore()
    assert client._apply(RequireEncryption(True)).outcome == Refused(MALFORMED)


def test_resealing_changes_only_the_secret_that_it_has_read():
    client = FakeClient()
    client._apply(CreateAccessKey(ADMIN, b"one", ["admin"], ["*"]))
    for key_id, old, new in ((ADMIN, b"one", b"two"), (ADMIN, b"one", b"bad"), ("", b"two", b"bad")):
        assert client._apply(ResealSecret("access-key", key_id, old, new)).outcome == Done()
    assert [key.sealed for key in answer(client.store, ListAccessKeys())[0].keys] == [b"two"]
