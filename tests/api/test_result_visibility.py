"""A producer reads the results of its own messages, and of no other key's."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask

pytestmark = pytest.mark.slow

SECRET = "s" * 40
ROLES = {"A" * 20: "admin", "S" * 20: "producer", "O" * 20: "producer", "V" * 20: "viewer"}
ADMIN, SENDER, OTHER, VIEWER = ({"Authorization": basic(key_id, SECRET)} for key_id in ROLES)
JOBS = "/v1/queues/jobs"
WAYS_TO_SEND = {
    "send": (f"{JOBS}/messages", {"body": "x"}),
    "send with options": (f"{JOBS}/messages", {"body": "x", "key": "k", "priority": 1}),
    "transaction": ("/v1/transactions", {"sends": [{"queue": "jobs", "messages": [{"body": "x"}]}]}),
    "publish": ("/v1/topics/news/messages", {"body": "x"}),
    "workflow": (f"{JOBS}/workflows/w", {"nodes": [{"message": {"body": "x"}}]}),
}


@pytest.fixture
async def node() -> AsyncIterator:
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/queues/dead", {})
        await ask(node, "PUT", JOBS, {"dead_letter_queue": "dead"})
        await ask(node, "PUT", "/v1/topics/news", {})
        await ask(node, "PUT", "/v1/topics/news/subscriptions/all", {"queue": "jobs"})
        yield node


def add_keys(node) -> None:
    for key_id, role in ROLES.items():
        make_key(node, key_id, SECRET, role)


async def receive(node, queue=JOBS) -> list[dict]:
    return (await ask(node, "POST", f"{queue}/receive", {"max": 10}, **ADMIN))["messages"]


async def reply_to_all(node, queue=JOBS) -> None:
    notes = {each["receipt"]: f"reply to {each['body']}" for each in await receive(node, queue)}
    await ask(node, "POST", f"{queue}/ack", {"receipts": list(notes), "notes": notes}, **ADMIN)


async def read_note(node, key, message_id=1, queue=JOBS) -> str | int:
    """Return the note, or the status of the refusal. A request for several messages must reveal the same."""
    response = await ask(node, "GET", f"{queue}/await?message_id={message_id}", **key)
    (listed,) = (await ask(node, "POST", f"{queue}/await", {"message_ids": [message_id]}, **key))["messages"]
    assert (listed and listed["note"]) == (response["note"] if response.status == 200 else None)
    return response["note"] if response.status == 200 else response.status


@pytest.mark.parametrize("way", WAYS_TO_SEND)
@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "once"}])
async def test_note_is_for_the_sender_and_for_readers(node, way, headers):
    add_keys(node)
    assert (await ask(node, "POST", *WAYS_TO_SEND[way], **SENDER, **headers)).status in (200, 201)
    await reply_to_all(node)
    assert [await read_note(node, key) for key in (SENDER, VIEWER, OTHER)] == ["reply to x", "reply to x", 403]


async def test_note_stays_private_when_its_message_moves(node):
    add_keys(node)
    await ask(node, "POST", f"{JOBS}/messages", {"body": "x"}, **SENDER)
    (message,) = await receive(node)
    await ask(node, "POST", f"{JOBS}/nack", {"receipts": [message["receipt"]], "give_up": True}, **ADMIN)
    await ask(node, "POST", "/v1/queues/dead/messages/1/retry", **ADMIN)
    await reply_to_all(node)
    assert [await read_note(node, key, 2) for key in (SENDER, OTHER)] == ["reply to x", 403]


async def test_notes_of_concurrent_senders_are_kept_apart(node):
    add_keys(node)
    keys = [SENDER, OTHER, ADMIN] * 3
    sends = [ask(node, "POST", f"{JOBS}/messages", {"body": str(n)}, **key) for n, key in enumerate(keys)]
    ids = [sent["messages"][0]["message_id"] for sent in await asyncio.gather(*sends)]
    await reply_to_all(node)
    expected = [f"reply to {n}" if key is SENDER else 403 for n, key in enumerate(keys)]
    assert [await read_note(node, SENDER, each) for each in ids] == expected


async def test_note_of_a_message_without_a_recorded_sender_is_for_every_producer(node):
    await ask(node, "POST", f"{JOBS}/messages", {"body": "x"})
    add_keys(node)
    await reply_to_all(node)
    assert await read_note(node, OTHER) == "reply to x"


async def test_workflow_result_is_for_the_sender_and_for_readers(node):
    add_keys(node)
    path = f"{JOBS}/workflows/w"
    await ask(node, "POST", path, {"nodes": [{"chain": 2}, *[{"message": {"body": "x"}}] * 2]}, **SENDER)
    for _ in range(2):
        (step,) = await receive(node)
        await ask(node, "POST", f"{JOBS}/complete", {"receipt": step["receipt"], "result": "private"}, **ADMIN)
    for key in (SENDER, VIEWER):
        assert (await ask(node, "GET", f"{path}/result", **key))["items"] == [{"result": "private"}]
    assert (await ask(node, "GET", f"{path}/result", **OTHER)).status == 403


@pytest.mark.parametrize("allows_failures", [False, True])
async def test_text_of_a_failed_step_is_for_the_sender_and_for_readers(node, allows_failures):
    add_keys(node)
    path = f"{JOBS}/workflows/w"
    nodes = [{"group": 1, "allow_failures": allows_failures}, {"message": {"body": "x"}}]
    assert (await ask(node, "POST", path, {"nodes": nodes}, **SENDER)).status in (200, 201)
    (step,) = await receive(node)
    nack = {"receipts": [step["receipt"]], "reason": "KeyError: private", "give_up": True}
    await ask(node, "POST", f"{JOBS}/nack", nack, **ADMIN)
    node.client.pass_time(1000)
    for key, reason in ((SENDER, "KeyError: private"), (VIEWER, "KeyError: private"), (OTHER, "KeyError")):
        if allows_failures:
            failure = (await ask(node, "GET", f"{path}/result", **key))["items"][1]["failure"]
        else:
            (failure,) = (await ask(node, "GET", path, **key))["failures"]
        assert failure["reason"] == reason


async def test_filter_of_a_redrive_is_for_readers(node):
    add_keys(node)
    wanted = {"dead": {"reason": ["private"]}}
    await ask(node, "POST", "/v1/queues/dead/redrive", {"filter": wanted}, **ADMIN)
    assert (await ask(node, "GET", "/v1/queues/dead/redrive/1", **VIEWER))["filter"] == wanted
    with pytest.raises(KeyError):
        (await ask(node, "GET", "/v1/queues/dead/redrive/1", **OTHER))["filter"]
