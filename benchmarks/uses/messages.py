"""Loads that send, publish and receive over HTTP, with a minimal client."""

import os
import ssl
from contextlib import closing, suppress
from pathlib import Path
from typing import Literal
from unittest.mock import patch
from urllib.parse import urlencode

import aiohttp
import msgspec

from benchmarks.sizes.nodes import BenchCluster
from benchmarks.sizes.traffic import KIB
from benchmarks.uses.bench import CONNECTIONS, Bench, Cost, Rounds, call, started
from tests.waiting import eventually
from trimaran.cli.loadgen.connection import Connection
from trimaran.cli.terminal.output import CA_VARIABLE
from trimaran.node.certificates import CA_CERT, NODE_CERT, NODE_KEY, create_ca, issue

FORM = "application/x-www-form-urlencoded"
ACCOUNT = "000000000000"


def invoice(kib: int) -> object:
    """Return a JSON document of about this size, with the many short strings and numbers of real data."""
    line = {"article": "A-20417", "text": "Rope, 12 mm", "metres": 40, "net": 1.85, "stores": ["north", "dock"]}
    return {"invoice": 7, "lines": [line] * (kib * KIB // len(msgspec.json.encode(line)))}


def as_text(kib: int) -> str:
    return msgspec.json.encode(invoice(kib)).decode()


def letters(kib: int) -> dict[str, object]:
    """Return a message whose body needs no escapes."""
    return {"body": "m" * kib * KIB}


TEXT = as_text(1)
MESSAGE: dict[str, object] = {"body": TEXT}


async def send(bench: Bench, count: int, message: object = MESSAGE, connections: int = CONNECTIONS) -> Rounds:
    path = f"/v1/queues/{await bench.queue()}/messages"
    content = msgspec.json.encode(message)
    while True:
        yield await bench.repeat(count, lambda on, _: call(on, "POST", path, content), connections)


async def send_with_dedup_ids(bench: Bench, count: int) -> Rounds:
    path = f"/v1/queues/{await bench.queue()}/messages"
    while True:
        yield await bench.repeat(count, lambda on, _: call(on, "POST", path, MESSAGE | {"dedup_id": bench.new_name()}))


async def send_batches(bench: Bench, count: int, message: object = MESSAGE) -> Rounds:
    queue = await bench.queue()
    while True:
        yield await bench.measure(count, bench.fill(queue, count, message))


async def send_by_query_protocol(bench: Bench, count: int, kib: int) -> Rounds:
    queue_url = f"{bench.url}/{ACCOUNT}/{await bench.queue()}"
    content = urlencode({"Action": "SendMessage", "QueueUrl": queue_url, "MessageBody": as_text(kib)}).encode()
    while True:
        yield await bench.repeat(count, lambda on, _: call(on, "POST", "/", content, FORM), 4)


async def send_on_new_connections(bench: Bench, count: int) -> Rounds:
    path = f"/v1/queues/{await bench.queue()}/messages"

    async def connect_and_send(*_: object) -> None:
        with closing(await Connection.open(bench.url)) as connection:
            await call(connection, "POST", path, MESSAGE)

    while True:
        yield await bench.repeat(count, connect_and_send, 8)


async def send_on_new_https_connections(bench: Bench, count: int) -> Rounds:
    create_ca(bench.folder)
    [files] = issue(bench.folder, ["n1"], ["127.0.0.1"])
    ca = str(bench.folder / CA_CERT)

    class HttpsCluster(BenchCluster):
        def __init__(self, folder: Path) -> None:
            super().__init__(folder, extra=(f"--https-cert={files / NODE_CERT}", f"--https-key={files / NODE_KEY}"))
            for node in self.nodes.values():
                node.url = node.url.replace("http:", "https:")

        def new_session(self, timeout: aiohttp.ClientTimeout) -> aiohttp.ClientSession:
            connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=ca))
            return aiohttp.ClientSession(timeout=timeout, connector=connector)

    with patch.dict(os.environ, {CA_VARIABLE: ca}):
        async with started(bench.scale, HttpsCluster) as secure:
            await secure.measure_idle()
            with suppress(GeneratorExit):  # the cluster would take it for a failure, and print its logs
                async for cost in send_on_new_connections(secure, count):
                    yield cost


async def consume(
    bench: Bench,
    count: int,
    then: Literal["ack", "result", "nack", "backoff", "transaction"] = "ack",
    message: object = MESSAGE,
    connections: int = CONNECTIONS,
    *,
    fifo: bool = False,
    body_json: bool = False,
) -> Rounds:
    """Receive single messages, and settle each. The transaction acks it, and sends another."""
    queue = await bench.queue(fifo=fifo)
    sends = [{"queue": await bench.queue(), "messages": [MESSAGE]}]
    options = {"wait_ms": 20_000} | ({"body_json": True} if body_json else {})

    async def take(on: Connection, _: int) -> None:
        received = []
        while not received:
            received = msgspec.json.decode(await call(on, "POST", f"/v1/queues/{queue}/receive", options))["messages"]
        receipts = {"receipts": [received[0]["receipt"]]}
        if then == "transaction":
            await call(on, "POST", "/v1/transactions", {"acks": [{"queue": queue, **receipts}], "sends": sends})
        elif then in ("ack", "result"):
            notes = {"notes": {received[0]["receipt"]: TEXT[:100]}} if then == "result" else {}
            await call(on, "POST", f"/v1/queues/{queue}/ack", {**receipts, **notes})
        else:
            delay = {"delay_ms": 3_600_000} if then == "nack" else {}
            await call(on, "POST", f"/v1/queues/{queue}/nack", {**receipts, **delay})

    while True:
        await bench.fill(queue, count, message)
        yield await bench.repeat(count, take, connections)


async def topic_of(bench: Bench, subscriptions: list[dict[str, object]]) -> str:
    """Create a topic with these subscriptions, and return its name."""
    name = bench.new_name()
    await bench.request("PUT", f"/v1/topics/{name}", {})
    await bench.each(
        len(subscriptions), lambda on, at: call(on, "PUT", f"/v1/topics/{name}/subscriptions/s{at}", subscriptions[at])
    )
    return name


async def _path_to_new_queues(bench: Bench, queues: int) -> str:
    names = [bench.new_name() for _ in range(queues)]
    await bench.each(queues, lambda on, at: call(on, "PUT", f"/v1/queues/{names[at]}", {}))
    return f"/v1/topics/{await topic_of(bench, [{'queue': name} for name in names])}/messages"


async def publish(bench: Bench, count: int, queues: int) -> Rounds:
    path = await _path_to_new_queues(bench, queues)
    while True:
        yield await bench.repeat(count, lambda on, _: call(on, "POST", path, MESSAGE))


async def publish_with_keys(bench: Bench, count: int, *, is_stopped: bool) -> Rounds:
    """Publish to one subscription, which has run on the rights of a revoked key if it `is_stopped`."""
    await bench.require_keys()
    key = await bench.request("POST", "/v1/keys", {"roles": ["manager"]})
    topic = f"/v1/topics/{await topic_of(bench, [])}"
    authorization = aiohttp.encode_basic_auth(key["id"], key["secret"])
    async with bench.cluster.http.put(
        f"{bench.url}{topic}/subscriptions/s",
        json={"queue": await bench.queue()},
        headers={"Authorization": authorization},
        raise_for_status=True,
    ):
        if is_stopped:
            await bench.request("DELETE", f"/v1/keys/{key['id']}")
    assert ("stopped" in await bench.request("GET", f"{topic}/subscriptions/s")) == is_stopped
    while True:
        yield await bench.repeat(count, lambda on, _: call(on, "POST", f"{topic}/messages", MESSAGE))


async def signal(bench: Bench, count: int) -> Rounds:
    """Send each signal of a workflow whose steps all wait for one."""
    waits = [{"signal": f"s{at}", "message": MESSAGE | {"delay_ms": 3_600_000}} for at in range(count)]

    async def work(path: str) -> Cost:
        await bench.request("POST", path, {"nodes": [{"group": count}, *waits]})

        async def are_all_waiting() -> bool:
            return bool((await bench.request("GET", path))["steps"]["enqueued"] == count)

        await eventually(are_all_waiting, "all steps wait for their signals")
        return await bench.repeat(count, lambda on, at: call(on, "POST", f"{path}/signals/s{at}", {"value": True}))

    while True:
        yield await work(f"/v1/queues/{await bench.queue()}/workflows/{bench.new_name()}")


async def fan_out(bench: Bench, queues: int) -> Rounds:
    """The unit is a copy of a message in a queue."""
    path = await _path_to_new_queues(bench, queues)
    count = max(1, bench.scaled(4000) // queues)
    while True:
        yield await bench.measure(count * queues, bench.each(count, lambda on, _: call(on, "POST", path, MESSAGE), 4))


async def publish_to_filters(bench: Bench, filters: int) -> Rounds:
    """Exactly one of the filters matches."""
    queue = await bench.queue()
    topic = await topic_of(bench, [{"queue": queue, "filter": {"shop": [f"shop-{at}"]}} for at in range(filters)])
    message = MESSAGE | {"attributes": {"shop": "shop-0"}}
    while True:
        yield await bench.repeat(
            bench.scaled(400), lambda on, _: call(on, "POST", f"/v1/topics/{topic}/messages", message), 16
        )


async def publish_by_sns(bench: Bench, count: int) -> Rounds:
    topic_arn = f"arn:aws:sns:us-east-1:{ACCOUNT}:{await topic_of(bench, [])}"
    queue_arn = f"arn:aws:sqs:us-east-1:{ACCOUNT}:{await bench.queue()}"

    def action(name: str, **parameters: str) -> bytes:
        return urlencode({"Action": name, "Version": "2010-03-31", "TopicArn": topic_arn, **parameters}).encode()

    await bench.each(
        1, lambda on, _: call(on, "POST", "/", action("Subscribe", Protocol="sqs", Endpoint=queue_arn), FORM)
    )
    content = action("Publish", Message=TEXT)
    while True:
        yield await bench.repeat(count, lambda on, _: call(on, "POST", "/", content, FORM))
