"""Sign-outs and trusts: what has ended stays ended, and little is stored for that."""

import random

from tests.api.fake_client import FakeClient
from trimaran.storage import keys
from trimaran.storage.operations.access_keys import CreateAccessKey, EditAccessKey, ListAccessKeys
from trimaran.storage.operations.sign_outs import GetSignOuts, SignOut
from trimaran.storage.queries.answer import answer
from trimaran.storage.records import Trust
from trimaran.storage.rules.sign_outs import KEPT_MS, SIGN_OUTS_MAX


def has_ended(client, principal, until_s, session):
    return answer(client.store, GetSignOuts(principal))[0].sign_outs.has_ended(until_s, session)


def test_sign_outs_stay_in_force_in_a_record_of_limited_size():
    client, draw = FakeClient(), random.Random(1)
    ended = [("A", draw.randrange(1, 500), draw.randbytes(8)) for _ in range(3 * SIGN_OUTS_MAX)]
    for each in ended:
        client._apply(SignOut(*each))
    assert all(has_ended(client, *each) for each in ended)
    assert not has_ended(client, "A", 499, b"anotherr")
    assert not has_ended(client, "B", *ended[0][1:])
    assert sum(len(value) for _, value in client.store.scan(keys.SIGN_OUTS)) < 20 * SIGN_OUTS_MAX


def test_sign_outs_are_deleted_after_a_day():
    client = FakeClient()
    client._apply(SignOut("A", 1, b"session1"))
    for elapsed_ms, records in ((KEPT_MS - 1000, 2), (1000, 1)):
        client.now_ms += elapsed_ms
        client._apply(SignOut("B", 1, b"session2"))
        assert len(list(client.store.scan(keys.SIGN_OUTS))) == records


def test_trust_admits_a_temporary_key_only_if_every_edit_since_has_covered_it():
    client, draw, key_id = FakeClient(), random.Random(2), "B" * 16
    trusts = [Trust("ci", "project", "7"), Trust("ci", "project", "8"), Trust("ci", "project", "9")]
    client._apply(CreateAccessKey("A" * 16, b"sealed", ["admin"], ["*"]))
    client._apply(CreateAccessKey(key_id, b"sealed", ["viewer"], ["*"], trusts=trusts))
    issued = []
    for _ in range(40):
        key = answer(client.store, ListAccessKeys())[0].keys[1]
        issued = [(trust, digest, is_valid and trust in key.trusts) for trust, digest, is_valid in issued]
        issued += [(trust, key.digest_of(trust), True) for trust in key.trusts]
        assert [key.admits(digest) for _, digest, _ in issued] == [is_valid for _, _, is_valid in issued]
        client._apply(EditAccessKey(key_id, trusts=draw.sample(trusts, draw.randint(1, 3))))
