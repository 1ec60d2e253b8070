"""The list of live consumers, and the release of a message from its holder."""

import json
import os

import pytest

from tests.api.keys import basic, make_granted_key
from tests.api.validated_requests import ask, send
from tests.console.visitor import Visitor
from tests.stream.peer import connect, receipts
from tests.stream.test_subscriptions import pools
from tests.waiting import eventually
from trimaran import Client, LeaseLost
from trimaran.api.gateway import consumers
from trimaran.cli.main import run
from trimaran.cluster.network.wire import ClientProcess, ConsumersRequest
from trimaran.testing import InMemoryCluster

JOBS = "/v1/queues/jobs"
LIVE = "/v1/live-consumers"


async def holdings(node):
    found = (await ask(node, "GET", LIVE))["consumers"]
    return {each["host"] or each["address"]: [held["message_id"] for held in each["messages"]] for each in found}


async def receive(node, host, **body):
    return (await ask(node, "POST", f"{JOBS}/receive", body, Trimaran_Process=f"7@{host}"))["messages"]


async def sqs(node, action, **body):
    headers = {"X-Amz-Target": f"AmazonSQS.{action}", "Content-Type": "application/x-amz-json-1.0"}
    async with node.http.post("/", data=json.dumps({"QueueUrl": "jobs", **body}), headers=headers) as response:
        return response.status, await response.json(content_type=None)


async def test_polling_consumers_are_distinguished_on_the_hot_path_and_in_sqs(node, monkeypatch):
    await send(node, "jobs", *"123456")
    for host in "abab":
        await receive(node, host)
    for _ in range(2):
        await sqs(node, "ReceiveMessage")
    await receive(node, "idle")
    held = {"a": [1, 3], "b": [2, 4], "127.0.0.1": [5, 6]}
    assert await holdings(node) == held | {"idle": []}
    assert '/jobs/consumers">4<' in (await Visitor(node).get("/queues")).source
    (holder,) = (await ask(node, "GET", f"{JOBS}/holders"))["holders"]
    assert (holder["consumer"], holder["address"]) == ("", "127.0.0.1")
    monkeypatch.setattr(consumers, "PRESENT_S", 0)
    assert await holdings(node) == held


@pytest.mark.parametrize("sends", [["abcd"], ["a", "bcd"]])
async def test_pooled_subscriptions_are_listed_with_their_own_messages(node, sends):
    async with (
        connect(node, headers={"Trimaran-Process": "1@a"}) as a,
        connect(node, headers={"Trimaran-Process": "2@b"}) as b,
    ):
        for peer in (a, b):
            await peer.subscribe(1, "jobs", credit=0)
        assert await holdings(node) == {"a": [], "b": []}
        for bodies in sends:
            await send(node, "jobs", *bodies)
        (pool,) = pools(node)
        for member in pool._members:
            member.change_credit(2)
        got = {"a": await a.messages(1, 2), "b": await b.messages(1, 2)}
        assert got["a"][0]["receipt"][:17] == got["b"][0]["receipt"][:17], "they share a lease"
        assert await holdings(node) == {host: [each["message_id"] for each in own] for host, own in got.items()}
        await a.call("ack", "jobs", receipts(got["a"] + got["b"]))
    await eventually(lambda: not pool._members)
    assert await holdings(node) == {}


async def test_forgotten_holder_is_unknown_until_it_extends(node):
    await send(node, "jobs", *"123")
    first, second, third = await receive(node, "a", max=3)
    node._server.consumers.clear()
    assert await holdings(node) == {"": [1, 2, 3]}
    await ask(node, "POST", f"{JOBS}/extend", receipts([first]) | {"lease_ms": 9000}, Trimaran_Process="7@a")
    await sqs(node, "ChangeMessageVisibility", ReceiptHandle=second["receipt"], VisibilityTimeout=9)
    async with connect(node, headers={"Trimaran-Process": "2@b"}) as peer:
        await peer.call("extend", "jobs", receipts([third]) | {"lease_ms": 9000})
    assert await holdings(node) == {"a": [1], "127.0.0.1": [2], "b": [3]}


def test_consumer_table_is_bounded_and_keeps_subscribers(monkeypatch):
    monkeypatch.setattr(consumers, "CONSUMERS_MAX", 10)
    table, subscriber = consumers.Consumers(), ("q", "", ClientProcess())
    table[subscriber].subscriptions = 1
    for pid in range(1, 100):
        table["q", "", ClientProcess("a", pid)].polled_s = pid
        assert len(table) <= 11
    assert table.report(ConsumersRequest(1, {"q"}, {})).consumers == [subscriber]


async def test_live_list_reports_its_gaps_and_keeps_the_oldest_leases(node, monkeypatch):
    await send(node, "jobs", *"12")
    await receive(node, "old", lease_ms=600_000)
    node.client.pass_time(1)
    await receive(node, "x" * 65)
    monkeypatch.setattr("trimaran.api.native.consumers.live.LEASES_MAX", 1)
    node.client.silent = ["n2"]
    assert await holdings(node) == {"old": [1], "127.0.0.1": []}
    text = (await Visitor(node).get("/consumers")).text
    assert ("Consumers on n2 may be" in text, "1 leased" in text, "idle" in text) == (True, True, False)


async def test_key_sees_only_consumers_of_queues_that_it_may_read(locked):
    make_granted_key(locked, "R" * 20, "secret", "consumer:jobs")
    make_granted_key(locked, "M" * 20, "secret", "monitor:jobs", "viewer:other")
    reader, monitor = ({"Authorization": basic(letter * 20, "secret")} for letter in "RM")
    await ask(locked, "POST", f"{JOBS}/receive", {}, **reader)
    assert [each["key"] for each in (await ask(locked, "GET", LIVE, **reader))["consumers"]] == ["R" * 20]
    assert (await ask(locked, "GET", LIVE, **monitor))["consumers"] == []
    assert (await ask(locked, "GET", f"{LIVE}?queue=jobs", **monitor)).status == 403
    assert (await ask(locked, "POST", f"{JOBS}/messages/1/release", {}, **reader)).status == 403


@pytest.mark.parametrize("path", ["/consumers", "/queues/jobs/consumers", "/queues/jobs/messages/1"])
async def test_release_ends_only_the_lease_that_the_page_showed(node, path):
    visitor = Visitor(node)
    await send(node, "jobs", "a", "b")
    held = await receive(node, "<blink>", consumer="<blink>", max=2)
    page, stale_page = await visitor.get(path), await visitor.get(path)
    assert "<blink>" in page.text
    form = page.form(do="release", id="1")
    assert "Message released" in (await visitor.send(path, form)).text
    status, _ = await sqs(node, "ChangeMessageVisibility", ReceiptHandle=held[0]["receipt"], VisibilityTimeout=9)
    assert status == 400, "not even a late extension takes it back"
    acked = await ask(node, "POST", f"{JOBS}/ack", receipts(held))
    assert [each["status"] for each in acked["results"]] == ["stale", "acked"]
    node.client.pass_time(1)
    await receive(node, "next")
    assert "Message released" in (await visitor.send(path, form)).text, "a retry gets the first result"
    assert (await visitor.send(path, stale_page.form(do="release", id="1"))).status == 409
    assert (await holdings(node))["next"] == [1]
    events = (await ask(node, "GET", f"{JOBS}/messages/1/history"))["events"]
    assert [each["reason"] for each in events if "reason" in each] == ["released by an operator"]
    changes = (await ask(node, "GET", "/v1/audit"))["changes"]
    assert ("release message", 204) in [(each["what"], each["status"]) for each in changes]


@pytest.mark.parametrize("stream", [True, False])
def test_release_passes_the_message_of_a_hung_loop_to_another_consumer(capsys, stream):
    with InMemoryCluster() as other, Client(other.url, stream=stream) as client:
        queue, url = client.queue("jobs").create(), ("--url", other.url)
        queue.send("a")
        for message in queue.receive(lease=600):
            capsys.readouterr()
            assert run(["consumers", "live", *url, "--json"]) == 0
            (found,) = json.loads(capsys.readouterr().out)["consumers"]
            assert (found["consumer"], found["pid"], len(found["messages"])) == ("", os.getpid(), 1)
            assert run(["consumers", "live", "jobs", *url]) == 0
            assert str(os.getpid()) in capsys.readouterr().out
            for refused in (["retry"], ["set", "--delay", "0"]):
                assert run(["message", *refused, "jobs", "1", *url]) == 1
                assert "message release" in capsys.readouterr().err
            assert [run(["message", "release", "jobs", "1", *url]) for _ in range(2)] == [0, 1]
            assert [each.id for each in other.queue("jobs").receive_batch(wait=0)] == [1]
            with pytest.raises(LeaseLost):
                message.ack()
            break


async def test_live_list_prefers_the_queues_with_the_oldest_leases(node, monkeypatch):
    monkeypatch.setattr("trimaran.api.native.consumers.live.LEASING_QUEUES_MAX", 1)
    await ask(node, "PUT", "/v1/queues/webhooks", {})
    for queue in ("webhooks", "jobs"):
        await send(node, queue, "x")
        await ask(node, "POST", f"/v1/queues/{queue}/receive", {})
        node.client.pass_time(1000)
    found = await ask(node, "GET", LIVE)
    assert ([each["queue"] for each in found["consumers"] if each["messages"]], found["more"]) == (["webhooks"], 1)
