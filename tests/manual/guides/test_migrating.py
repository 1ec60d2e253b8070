"""The bridges of docs/use/migrating.md, from a real RabbitMQ and from a second cluster's SQS API."""

import json
import random
import shlex
import signal
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

import boto3
import pika
import pytest
from pika import BasicProperties

from tests.clients.test_values import Case, as_aws, encoded, exact, fits_aws, random_case
from tests.manual.guides.runner import blocks, create_queue
from tests.waiting import eventually_blocking
from trimaran.cli.main import run
from trimaran.testing import InMemoryCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.filterwarnings("ignore:BlockingConnection")]
PAGE = "migrating.md"
MIB = 1024 * 1024
DAY_S = 24 * 3600
KILLED_AT_FIFTH_CALL = """
import itertools, os, pkgutil, runpy, signal, sys

_, owner, name, *sys.argv = sys.argv
owner = pkgutil.resolve_name(owner)
method, calls = getattr(owner, name), itertools.count(1)

def call(*arguments, **options):
    if name != "_make_api_call" or arguments[1] == "DeleteMessage":
        if next(calls) == 5:
            os.kill(os.getpid(), signal.SIGKILL)
    return method(*arguments, **options)

setattr(owner, name, call)
runpy.run_path(sys.argv[0])
"""
BEFORE_ACK = ("-c", KILLED_AT_FIFTH_CALL, "pika.adapters.blocking_connection:BlockingChannel", "basic_ack")
BEFORE_DELETE = ("-c", KILLED_AT_FIFTH_CALL, "botocore.client:BaseClient", "_make_api_call")


@pytest.fixture
def orders(client):
    create_queue(PAGE, client.url)
    return client.queue("orders")


def bodies(queue):
    return [message["body"] for message in queue.peek()]


class Source:
    """A RabbitMQ queue with a dot in its name."""

    def __init__(self, channel):
        self.channel = channel
        self.name = f"orders.{uuid4()}"
        self.unmoved = f"unmoved.{self.name}"
        self.bridge = ("rabbitmq_bridge.py", self.name, "orders")

    def declare(self, kind, **arguments):
        self.channel.queue_declare(self.name, durable=True, arguments={"x-queue-type": kind, **arguments})

    def publish(self, body, **properties):
        label = {"content_type": "text/plain"} if isinstance(body, str) else {}
        self.channel.basic_publish("", self.name, body, BasicProperties(**label | properties), mandatory=True)

    def status(self, name=None):
        return self.channel.queue_declare(name or self.name, passive=True).method

    def drain(self, programs, queue):
        """Run the bridge until it has moved a final message, and so has acked all earlier ones."""
        programs.start(*self.bridge)
        self.publish("last")
        programs.wait_until(lambda: bodies(queue)[-1:] == ["last"])
        assert self.status().message_count == 0

    def wait_for_return(self, count):
        """Wait until RabbitMQ has noticed that the bridge is gone, and has `count` messages ready."""
        eventually_blocking(lambda: (status := self.status()).consumer_count == 0 and status.message_count == count)


@pytest.fixture
def source(amqp_url, monkeypatch):
    monkeypatch.setenv("AMQP_URL", amqp_url)
    with pika.BlockingConnection(pika.URLParameters(amqp_url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield Source(channel)


def test_rabbitmq_bridge_killed_before_its_ack_stores_messages_with_ids_once_and_in_order(source, programs, orders):
    source.declare("quorum")
    for number in range(10):
        source.publish(str(number // 2), message_id=f"{number:0255}")
    programs.run(*BEFORE_ACK, *source.bridge, status=-signal.SIGKILL)
    assert len(bodies(orders)) == 5
    source.wait_for_return(6)
    source.publish("same id, another body", message_id=f"{0:0255}")
    source.publish("0", message_id=f"{0:0255}")
    source.drain(programs, orders)
    assert bodies(orders) == [*"0011223344", "same id, another body", "0", "last"]


def test_rabbitmq_bridge_keeps_equal_messages_without_ids_and_marks_its_one_duplicate(source, programs, orders):
    source.declare("quorum")
    for number in range(10):
        source.publish(str(number // 2))
    programs.run(*BEFORE_ACK, *source.bridge, status=-signal.SIGKILL)
    source.wait_for_return(6)
    source.drain(programs, orders)
    assert bodies(orders) == [*"00112223344", "last"]
    assert [message["message_id"] for message in orders.peek() if "redelivered" in message["attributes"]] == [6]


def test_rabbitmq_bridge_converts_awkward_messages(source, programs, orders):
    source.declare("classic")
    retries = f"retries.{source.name}"
    arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": source.name}
    source.channel.queue_declare(retries, durable=True, arguments=arguments)
    source.channel.basic_publish("", retries, "retried")
    source.wait_for_return(1)
    headers = {"null": None, "flag": False, "ratio": 0.5, "raw": b"\xff", "table": {"a": [1]}, "sum": Decimal("1.5")}
    source.publish("headers", headers=headers | {"long": -(2**63), "at": datetime(2020, 1, 2, tzinfo=UTC)})
    source.publish('{"n": 1.10}', content_type="application/json", correlation_id="7", timestamp=5, expiration="900000")
    source.publish("urgent", priority=20, headers={"priority": "high"})
    for body in (b"", b"\x08\x01", b"\xff\x00", "é\0", "x" * MIB):
        source.publish(body)
    source.drain(programs, orders)

    binary = [b"", b"\x08\x01", b"\xff\0"]
    assert bodies(orders) == [b"retried", "headers", '{"n": 1.10}', "urgent", *binary, "é\0", "x" * MIB, "last"]
    urgent, retried, with_headers, document = orders.receive_batch(4)
    assert (urgent.body, urgent.priority, urgent.attributes["header-priority"]) == ("urgent", 9, "high")
    assert json.loads(retried.attributes["x-death"])[0]["reason"] == "expired"
    assert with_headers.attributes == headers | {
        "null": "null",
        "long": -(2**63),
        "table": '{"a": [1]}',
        "sum": '"1.5"',
        "at": '"2020-01-02 00:00:00+00:00"',
        "routing-key": source.name,
        "content-type": "text/plain",
    }
    assert datetime.fromisoformat(document.raw["expires"]) - document.sent_at == timedelta(seconds=900)
    assert document.body == {"n": 1.1}
    assert document.attributes.items() >= {"correlation-id": "7", "timestamp": 5, "expiration": "900000"}.items()


def random_cases(seed):
    rng = random.Random(seed)
    return [random_case(rng) for _ in range(60)]


def test_rabbitmq_bridge_keeps_random_bodies(source, programs, orders):
    source.declare("classic")
    values = [case.value for case in random_cases("rabbitmq")]
    for body, attributes in (encoded(Case(value, {})) for value in values):
        source.publish(body, content_type=attributes.get("content-type"))
    source.drain(programs, orders)
    assert exact([message.body for message in orders.receive_batch(len(values))]) == exact(values)


def test_rabbitmq_bridge_sets_refused_messages_aside_and_can_move_them_later(source, programs, orders):
    source.declare("quorum")
    orders.create(body_bytes_max=10)
    source.publish("x" * (MIB + 1), user_id="guest", expiration="900000", headers={"CC": [source.name]})
    source.publish("crowded", headers={f"h{number}": number for number in range(65)})
    source.publish("eleven long", expiration="900000")
    source.drain(programs, orders)
    assert bodies(orders) == ["last"]
    assert programs.errors.count(f"set aside in {source.unmoved}: ") == source.status(source.unmoved).message_count == 3

    _, properties, body = source.channel.basic_get(source.unmoved, auto_ack=True)
    assert body == b"x" * (MIB + 1)
    assert (properties.user_id, properties.expiration, properties.delivery_mode) == (None, None, 2)
    assert "too large" in properties.headers["unmoved"].pop("reason")
    former = {"CC": [source.name], "user_id": "guest", "expiration": "900000", "routing_key": source.name}
    assert properties.headers["unmoved"] == former

    orders.create(body_bytes_max=11)
    programs.start("rabbitmq_bridge.py", source.unmoved, "orders")
    programs.wait_until(lambda: bodies(orders) == ["last", "eleven long"])
    assert ["expires" in message for message in orders.peek()] == [False, True]
    assert source.status(f"unmoved.{source.unmoved}").message_count == 1


def test_rabbitmq_bridge_exits_at_a_full_queue_and_leaves_the_message(source, programs, orders):
    source.declare("quorum")
    orders.create(messages_max=1)
    source.publish("first")
    source.publish("second")
    programs.run(*source.bridge, status=1)
    assert "Full" in programs.errors
    source.wait_for_return(1)
    assert (bodies(orders), source.status(source.unmoved).message_count) == (["first"], 0)


@pytest.mark.parametrize("dedup_by", ["content", "required_id"])
def test_rabbitmq_bridge_keeps_equal_messages_in_a_queue_that_others_use(source, programs, client, dedup_by):
    orders = client.queue("orders").create(dedup_by=dedup_by, dedup_window=60, retention=60 * DAY_S, attempts_max=3)
    orders.send("theirs", dedup_id="1")
    client.advance_time(20 * DAY_S)
    settings = orders.info()["settings"]
    create_queue(PAGE, client.url)
    source.declare("classic")
    source.publish("equal", headers={"task": "not Celery's", "id": 1})
    source.publish("equal")
    source.drain(programs, orders)
    assert bodies(orders) == ["theirs", "equal", "equal", "last"]
    assert orders.info()["settings"] == settings


@pytest.mark.parametrize(("arguments", "kept"), [({}, False), ({"x-delivery-limit": -1}, True)])
def test_rabbitmq_discards_a_message_after_repeated_restarts_unless_the_limit_is_lifted(source, arguments, kept):
    """The reason for the page's warning."""
    source.declare("quorum", **arguments)
    source.publish("first")
    source.publish("second")
    for _ in range(22):
        with source.channel.connection.channel() as channel:
            channel.basic_qos(prefetch_count=1)
            received = []
            channel.basic_consume(source.name, lambda *delivery, received=received: received.append(delivery[-1]))
            eventually_blocking(lambda received=received: source.channel.connection.process_data_events() or received)
    assert received == [b"first" if kept else b"second"]


@pytest.fixture
def old():
    with InMemoryCluster() as client:
        yield client


@pytest.fixture
def sqs(old):
    return boto3.client("sqs", endpoint_url=old.url)


def test_sqs_bridge_killed_before_its_delete_stores_messages_once_and_in_order(old, sqs, client, programs):
    create_queue(PAGE, client.url, "--set", "fifo=true")
    url = sqs.create_queue(QueueName="old.fifo", Attributes={"FifoQueue": "true"})["QueueUrl"]

    def send(numbers):
        for number in numbers:
            ids = {"MessageGroupId": "ab"[number % 2], "MessageDeduplicationId": str(number)}
            sqs.send_message(QueueUrl=url, MessageBody=str(number // 4), **ids)

    send(range(12))
    programs.run(*BEFORE_DELETE, "sqs_bridge.py", url, "orders", status=-signal.SIGKILL)
    assert (len(bodies(client.queue("orders"))), len(bodies(old.queue("old.fifo")))) == (5, 8)
    old.advance_time(120)
    programs.start("sqs_bridge.py", url, "orders")
    send(range(12, 16))
    programs.wait_until(lambda: not bodies(old.queue("old.fifo")))
    moved = client.queue("orders").peek()
    for group in "ab":
        assert [message["body"] for message in moved if message["group"] == group] == [*"00112233"]


def test_sqs_bridge_keeps_attributes_and_leaves_a_refused_message_in_place(old, sqs, client, programs, orders):
    url = sqs.create_queue(QueueName="old")["QueueUrl"]
    values = {"String.label": "é", "Number": "-" + "9" * 18, "Number.float": "0.1", "Number.long": "1" * 38}
    attributes = {f"a{kind}": {"DataType": kind, "StringValue": value} for kind, value in values.items()}
    attributes |= {f"b{number}": {"DataType": "Binary", "BinaryValue": b"\xff"} for number in range(6)}
    large = {"large": {"DataType": "String", "StringValue": "x" * 65_536}}
    refused = sqs.send_message(QueueUrl=url, MessageBody="refused", MessageAttributes=large)["MessageId"]
    sqs.send_message(QueueUrl=url, MessageBody="x" * MIB)
    sqs.send_message(QueueUrl=url, MessageBody='{"n": 1.10}', MessageAttributes=attributes)
    sent = datetime.fromisoformat(old.queue("old").peek()[-1]["timestamp"])
    programs.start("sqs_bridge.py", url, "orders")
    programs.wait_until(lambda: bodies(old.queue("old")) == ["refused"])
    assert f"left in SQS: {refused}: " in programs.errors

    new = boto3.client("sqs", endpoint_url=client.url)
    url = new.get_queue_url(QueueName="orders")["QueueUrl"]
    largest, typed = new.receive_message(QueueUrl=url, MaxNumberOfMessages=2, MessageAttributeNames=["All"])["Messages"]
    assert (largest["Body"], typed["Body"]) == ("x" * MIB, '{"n": 1.10}')
    attributes["SentTimestamp"] = {"DataType": "Number", "StringValue": str(round(1000 * sent.timestamp()))}
    assert typed["MessageAttributes"] == attributes


def test_sqs_bridge_keeps_traces_and_the_values_of_numbers_in_a_queue_that_others_use(old, sqs, client, programs):
    new = boto3.client("sqs", endpoint_url=client.url)
    target = new.create_queue(QueueName="orders", Attributes={"VisibilityTimeout": "77"})["QueueUrl"]
    new.send_message(QueueUrl=target, MessageBody="theirs")
    create_queue(PAGE, client.url)
    numbers = ["1541815603606036481", str(2**64 - 1), str(-(2**63)), "1798761600.123456"]
    sent = [*numbers, str(2**64), "0.12345678901234567891", "0.00001", "+07"]
    attributes = {f"n{index}": {"DataType": "Number", "StringValue": text} for index, text in enumerate(sent)}
    root = f"Root=1-{'a' * 8}-{'b' * 24}"
    traces = [f"{root};Parent={'c' * 16};Sampled={flag}" for flag in (0, 1)]
    url = sqs.create_queue(QueueName="old")["QueueUrl"]
    for trace in (*traces, root):
        system = {"AWSTraceHeader": {"DataType": "String", "StringValue": trace}}
        sqs.send_message(QueueUrl=url, MessageBody="x", MessageAttributes=attributes, MessageSystemAttributes=system)
    programs.start("sqs_bridge.py", url, "orders")
    programs.wait_until(lambda: not bodies(old.queue("old")))

    everything = {"MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"]}
    theirs, *traced, last = new.receive_message(QueueUrl=target, MaxNumberOfMessages=10, **everything)["Messages"]
    assert (theirs["Body"], client.queue("orders").info()["settings"]["lease_ms"]) == ("theirs", 77_000)
    moved = {name: (each["DataType"], each["StringValue"]) for name, each in last["MessageAttributes"].items()}
    assert [moved[name] for name in attributes] == [("Number", text) for text in sent]
    assert [message["Attributes"]["AWSTraceHeader"] for message in traced] == traces
    assert moved["AWSTraceHeader"] == ("String", root)


def test_sqs_bridge_keeps_random_values(old, sqs, programs, orders):
    url = sqs.create_queue(QueueName="old")["QueueUrl"]
    cases = [encoded(case) for case in random_cases("sqs") if fits_aws(case)]
    for body, attributes in cases:
        sqs.send_message(QueueUrl=url, MessageBody=body, MessageAttributes=as_aws(attributes))
    programs.start("sqs_bridge.py", url, "orders")
    programs.wait_until(lambda: not bodies(old.queue("old")))
    for case, moved in zip(cases, orders.peek(), strict=True):
        del moved["attributes"]["SentTimestamp"]
        assert exact([moved["body"], moved["attributes"]]) == exact(list(case))


def test_moved_dead_letters_are_redriven_only_with_a_destination(old, sqs, client, programs, orders):
    url = sqs.create_queue(QueueName="old-dead")["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="failed")
    dead = client.queue("orders-dead").create()
    client.request("PATCH", "/v1/queues/orders", {"dead_letter_queue": "orders-dead"})  # as in step 1
    programs.start("sqs_bridge.py", url, "orders-dead")
    programs.wait_until(lambda: bodies(dead) == ["failed"])
    assert run(["redrive", "start", "orders-dead", "--wait", "--url", client.url]) == 1
    assert bodies(dead) == ["failed"]
    (redrive,) = blocks(PAGE, "sh", "6. Move the remaining messages")
    assert not run([*shlex.split(redrive)[1:], "--url", client.url])
    assert (bodies(dead), bodies(orders)) == ([], ["failed"])


def test_sqs_bridge_exits_at_a_full_queue_and_leaves_the_message(old, sqs, programs, orders):
    url = sqs.create_queue(QueueName="old")["QueueUrl"]
    orders.create(messages_max=1)
    old.queue("old").send_batch(["first", "second"])
    programs.run("sqs_bridge.py", url, "orders", status=1)
    assert "Full" in programs.errors
    assert (bodies(orders), bodies(old.queue("old"))) == (["first"], ["second"])


@pytest.mark.parametrize("bridge", ["rabbitmq_bridge.py", "sqs_bridge.py"])
def test_bridge_refuses_a_queue_in_which_the_backlog_would_evict_messages(client, programs, orders, bridge):
    orders.create(messages_max=1, overflow="drop_oldest")
    programs.run(bridge, f"{client.url}/000000000000/old", "orders", status=1)
    assert programs.errors == "orders evicts messages when full: set overflow=reject\n"
