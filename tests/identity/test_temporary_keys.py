"""The use of a temporary key: its id, its expiry on every path, revocation, idempotency and the audit log."""

import asyncio
import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.api import wires
from tests.api.keys import basic, make_key
from tests.api.wires import SEND, served, signed, sqs, statuses, still_clock, together
from tests.identity.issuer import SUBJECT
from trimaran.api.access import temporary_keys
from trimaran.api.access.rights import AccessKey
from trimaran.api.access.temporary_keys import derive, holder_of, recompute, stored_id
from trimaran.api.input.grants import read_grant, read_trust
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send

pytestmark = pytest.mark.slow

__all__ = ["still_clock"]

STORED = AccessKey("TRI" + "A" * 17, "secret", ())


@given(st.text(st.characters()), st.integers(0, 2**40 - 1))
@example("", 0)
@example("\x01" * 200, 1)
@example("system:serviceaccount:" * 9, 1)
@example("😀" * 200, 2**40 - 1)
def test_id_carries_the_holder_and_fits_aws(name, expires_s):
    key = derive(STORED, holder_of("k8s", name, name), expires_s)
    assert re.fullmatch("TRS[A-Z2-7]{30,125}", key.presented_id)
    assert stored_id(key.presented_id) == STORED.id
    assert recompute(STORED, key.presented_id) == key
    assert key.temporary.holder.name.isprintable()


def test_long_names_stay_distinct_and_a_usual_service_account_is_not_shortened():
    usual = "system:serviceaccount:payments-production:invoice-reconciliation-job"
    assert holder_of("k8s", usual, usual).name == f"k8s:{usual}"
    first, second = (holder_of("k8s", name, name) for name in ("a" * 99 + each + "z" * 99 for each in "12"))
    assert re.fullmatch("k8s:a+~[0-9a-f]{6}~z+", first.name)
    assert first.name != second.name
    assert first.digest != second.digest


def test_configured_key_with_the_prefix_is_no_temporary_key():
    assert stored_id("TRS" + "A" * 29) == "TRS" + "A" * 29


async def test_no_part_of_the_id_can_be_changed(site):
    key = await site.temporary_key()
    key_id = key["id"]
    changed = [key_id[:at] + ("B" if key_id[at] == "A" else "A") + key_id[at + 1 :] for at in range(len(key_id))]
    for other in (
        *changed,
        key_id[:-1],
        key_id + "A",
        key_id + "A" * 99,
        key_id.lower(),
        key_id[:34] + "!",
        site.key_id,
    ):
        status, problem = await site.send(key | {"id": other})
        assert (status, problem["type"]) == (401, "urn:trimaran:unauthorized"), other


async def test_key_that_has_shown_its_secret_gives_no_temporary_keys(site):
    make_key(site.node, STORED.id, STORED.secret, "admin")
    forged = derive(STORED, holder_of("k8s", "anyone", "anyone"), 2**39)
    assert (await site.send({"id": forged.presented_id, "secret": forged.secret}))[0] == 401


def by_basic(key):
    return SEND(f"Authorization: {basic(key['id'], key['secret'])}")


def by_signature(key):
    return signed(SEND(), key["id"], key["secret"])


def by_sqs(key):
    return signed(sqs("SendMessage", "X-Amz-Security-Token: unused", MessageBody="x"), key["id"], key["secret"])


@pytest.mark.parametrize(
    ("request_with", "done", "refused", "error"),
    [(by_basic, 201, 401, "key-expired"), (by_signature, 201, 401, "key-expired"), (by_sqs, 200, 403, "ExpiredToken")],
)
async def test_expiry_ends_the_hot_path(site, step, request_with, done, refused, error):
    key = await site.temporary_key(lifetime_ms=600_000)
    asked = request_with(key)
    assert await served(site.node, asked) == (done, "usual")
    step(500)
    assert await served(site.node, asked) == (done, "hot")
    step(102)
    [wire] = await together(site.node, [asked])
    assert statuses([wire]) == [refused]
    assert error in str(wires.document(wire))
    # Only a caller with the secret learns that the key has expired.
    [wire] = await together(site.node, [request_with(key | {"secret": "wrong"})])
    assert error not in str(wires.document(wire))


@pytest.mark.parametrize("request_with", [by_basic, by_signature, by_sqs])
@pytest.mark.parametrize("edit", [{"grants": [read_grant("consumer:jobs")]}, {"trusts": [read_trust("k8s:sub=a")]}])
async def test_narrowing_the_stored_key_ends_the_hot_path(site, request_with, edit):
    asked = request_with(await site.temporary_key())
    await served(site.node, asked)
    assert (await served(site.node, asked))[1] == "hot"
    assert (await site.call("PATCH", f"/v1/keys/{site.key_id}", edit))[0] == 200
    assert (await served(site.node, asked))[0] in (401, 403)


@pytest.mark.parametrize("request_with", [by_basic, by_signature, by_sqs])
async def test_revoking_the_stored_key_ends_its_temporary_keys(site, request_with):
    asked = request_with(await site.temporary_key())
    await served(site.node, asked)
    assert (await served(site.node, asked))[1] == "hot"
    assert (await site.call("DELETE", f"/v1/keys/{site.key_id}"))[0] == 204
    assert (await served(site.node, asked))[0] in (401, 403)
    assert (await site.exchange())[0] == 403


@pytest.mark.parametrize(
    ("left_s", "body", "lowest_ms", "highest_ms"),
    [
        (500, {"wait_ms": 20_000}, 20_000, 20_000),
        (500, {}, -1, -1),
        (15, {"wait_ms": 20_000}, 1, 16_000),
        (15, {"wait_ms": 10}, 10, 10),
        (15, {}, 0, 0),
    ],
)
async def test_long_poll_ends_when_its_key_expires(site, step, left_s, body, lowest_ms, highest_ms):
    key = await site.temporary_key(lifetime_ms=600_000)
    await site.send(key)
    step(600 - left_s)
    assert (await site.call("POST", "/v1/queues/jobs/receive", body, key))[0] == 200
    [receive] = [each for each in site.node.client.asked if isinstance(each, Receive)]
    assert lowest_ms <= receive.wait_ms <= highest_ms


async def test_revocation_ends_a_long_poll(site):
    key = await site.temporary_key()
    poll = asyncio.create_task(site.call("POST", "/v1/queues/jobs/receive", {"wait_ms": 20_000}, key))
    await site.node.client.waiting.wait()
    await site.call("DELETE", f"/v1/keys/{site.key_id}")
    await site.send(None)
    assert (await poll)[0] == 401


async def two_holders(site):
    """Return two temporary keys of one holder, and one of another holder of the same stored key and name."""
    key_id = await site.trusting_key("team", "shop")
    return [
        await site.temporary_key(
            site.issuer.token(sub, team="shop", email="same", email_verified=True), key=key_id, lifetime_ms=lifetime_ms
        )
        for sub, lifetime_ms in (("a", 100_000), ("a", 200_000), ("b", 100_000))
    ]


async def test_idempotency_key_is_scoped_to_the_holder(site):
    sent = [(await site.send(key, **{"Idempotency-Key": "1"}))[1] for key in await two_holders(site)]
    assert sent[0] == sent[1] != sent[2]


async def test_merged_sends_keep_the_idempotency_scope_of_each_holder(site):
    keys = await two_holders(site)

    def send(key, name):
        return wires.with_headers(by_basic(key), f"Idempotency-Key: {name}")

    for key in keys:
        await served(site.node, send(key, "warm"))
    site.node.client.asked.clear()
    batched = await together(site.node, [send(key, name) for key, name in zip(keys, "xyx", strict=True)])
    assert [each.count for each in site.node.client.asked if isinstance(each, Send)] == [3]
    for key, name, wire in zip((keys[1], keys[0], keys[2]), "xyx", batched, strict=True):
        [alone] = await together(site.node, [wires.with_headers(send(key, name), "X-Other-Shape: 1")])
        assert wires.document(alone) == wires.document(wire)


async def test_quota_and_last_use_count_by_the_stored_key(site):
    await site.call("PUT", f"/v1/quotas/{site.key_id}", {"queues": 1})
    first, second = [await site.temporary_key(lifetime_ms=each) for each in (100_000, 200_000)]
    assert (await site.call("PUT", "/v1/queues/jobs-1", {}, first))[0] == 201
    assert "quota" in (await site.call("PUT", "/v1/queues/jobs-2", {}, second))[1]["type"]
    assert (await site.call("GET", f"/v1/keys/{site.key_id}"))[1]["last_used"] is not None


async def test_audit_log_names_the_holder(site):
    key = await site.temporary_key()
    await site.call("PUT", "/v1/queues/jobs-1", {}, key)
    await site.call("PUT", "/v1/queues/mails", {}, key)
    await served(site.node, signed(sqs("CreateQueue", QueueName="jobs-2"), key["id"], key["secret"]))
    changes = (await site.call("GET", "/v1/audit"))[1]["changes"]
    by_holder = {each["on"]: each["key"] for each in changes if each["holder"] == f"k8s:{SUBJECT}"}
    assert by_holder == dict.fromkeys(("jobs-1", "mails", "jobs-2"), site.key_id)
    assert {each["holder"] for each in changes if each["key"] == wires.ADMIN} == {""}


@pytest.mark.parametrize(
    ("name_claim", "claims", "name"),
    [
        ("", {"email": "a@example.com", "email_verified": True}, "a@example.com"),
        ("", {"email": "a@example.com"}, SUBJECT),
        ("email", {"email": "a@example.com"}, "a@example.com"),
        ("", {"email": "a@example.com", "email_verified": False}, SUBJECT),
        ("", {"email": ["a@example.com"], "email_verified": True}, SUBJECT),
        ("upn", {"email": "a@example.com", "upn": "b\n\u202e"}, "b??"),
        ("upn", {"upn": ""}, SUBJECT),
        ("", {"preferred_username": "a"}, f"a ({SUBJECT})"),
        ("", {"upn": "ann@example.com"}, f"ann@example.com ({SUBJECT[:8]}~)"),
        ("", {"preferred_username": ["ann"]}, SUBJECT),
        ("", {"preferred_username": "ann", "email": "a@example.com", "email_verified": True}, "a@example.com"),
    ],
)
async def test_holder_has_a_readable_name(site, name_claim, claims, name):
    site.cached.settings = site.issuer.settings(name_claim=name_claim)
    assert (await site.temporary_key(site.issuer.token(**claims)))["holder"] == f"k8s:{name}"


def test_derivation_never_changes():
    """Nodes of two releases must accept each other's keys."""
    key = temporary_keys.derive(STORED, holder_of("k8s", SUBJECT, SUBJECT), 1_800_000_000)
    assert (key.presented_id, key.secret) == (
        "TRSAAAAAAAAAAAAAAAAAABVUTUQAD7UKPKOET27G42ZYOM5AC43IN5YDUYTJNRWGS3TH",
        "hiw5asaxlq7mggkaidtf67yf4a7kpzmky3y4slht",
    )
