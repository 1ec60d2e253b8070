"""Each argument of a kombu queue, exchange, consumer or publish takes effect, changes no outcome, or is refused."""

import asyncio
import random
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from amqp.exceptions import ChannelError, PreconditionFailed
from kombu import Connection, Exchange, Producer, Queue, serialization

from tests.api.keys import keyed_gateway, make_granted_key
from tests.api.test_grants import ADMIN
from tests.aws.callers import KEY_ID, SECRET
from tests.client import test_kombu
from tests.client.test_kombu import queue_names
from tests.waiting import WAIT_TIMEOUT_S, eventually_blocking
from trimaran import APIError, Client
from trimaran.adapters import kombu_settings
from trimaran.client.names import sanitize_name

cluster = test_kombu.cluster
scenario = test_kombu.scenario
TASK = {"task": "greet", "id": "7"}
TO_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


def declare(connection, arguments, name="q"):
    queue = Queue(name, queue_arguments=arguments)(connection.default_channel)
    queue.declare()
    return queue


def settings_of(scenario):
    return scenario.client.queue("q").info()["settings"]


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(
    ("arguments", "settings"),
    [
        ({"x-max-length": 2}, {"messages_max": 2, "overflow": "drop_oldest"}),
        ({"x-max-length-bytes": 9, "x-overflow": "reject-publish"}, {"bytes_max": 9, "overflow": "reject"}),
        ({"x-message-ttl": 90_000, "x-expires": 500}, {"retention_ms": 90_000, "delete_unused_after_ms": 1000}),
        ({"x-delivery-limit": 2, "x-queue-type": "quorum", "x-max-priority": 10}, {"attempts_max": 3}),
        (TO_DEAD | {"lease": 60}, {"lease_ms": 60_000, "dead_letter_queue": "dead", "on_expiry": "dead_letter"}),
        ({"x-single-active-consumer": True}, {"single_active": True}),
    ],
)
def test_kombu_queue_arguments_become_settings(scenario, arguments, settings, exists):
    if exists:
        scenario.client.queue("q").create()
    declare(scenario.connection, arguments)
    assert settings_of(scenario).items() >= settings.items()


def test_kombu_argument_without_effect_is_refused(scenario):
    channel = scenario.connection.default_channel
    refused = {"x-dead-letter-exchange": "dlx", "x-dead-letter-routing-key": "dead", "x-message-ttl": 5000}
    refused |= {"x-max-length": 0, "x-overflow": "reject-publish-dlx", "x-queue-type": "stream", "x-other": 1}
    refused |= {"x-delivery-limit": 1000, "x-expires": 10**12}
    for name, value in refused.items():
        with pytest.raises(ValueError, match=name):
            declare(scenario.connection, {name: value})
    assert queue_names(scenario.client) == []
    declare(scenario.connection, {})
    Exchange("x")(channel).declare()
    calls = {
        "headers": Exchange("y", type="headers")(channel).declare,
        "x-delayed-message": Exchange("y", type="x-delayed-message")(channel).declare,
        "alternate-exchange": Exchange("y", arguments={"alternate-exchange": "x"})(channel).declare,
        "x-stream-offset": Queue("q", consumer_arguments={"x-stream-offset": "first"})(channel).consume,
        "immediate": lambda: Producer(channel).publish("x", routing_key="q", immediate=True),
        "prefetch_size": lambda: channel.basic_qos(prefetch_size=1),
    }
    for word, call in calls.items():
        with pytest.raises(ValueError, match=word):
            call()
    with pytest.raises(APIError, match="atempts_max"):
        declare(scenario.connection, {"atempts_max": 5})


def test_kombu_arguments_that_only_tune_rabbitmq_are_accepted(scenario):
    tuning = {"x-queue-master-locator": "min-masters", "x-quorum-initial-group-size": 3, "x-queue-version": 2}
    tuning |= {"x-max-in-memory-length": 0, "x-consumer-timeout": 86_400_000, "x-dead-letter-strategy": "at-least-once"}
    exchange = Exchange("x", arguments={"x-max-priority": 10})
    others = {"binding_arguments": {"x-match": "all", "a": 1}, "consumer_arguments": {"x-priority": 5}}
    queue = Queue("q", exchange, "q", queue_arguments=tuning, **others)
    bodies = []
    with scenario.connection.Consumer(queue, callbacks=[lambda body, _: bodies.append(body)]):
        Producer(scenario.connection).publish("sloop", exchange=exchange, routing_key="q")
        scenario.connection.drain_events(timeout=WAIT_TIMEOUT_S)
    assert bodies == ["sloop"]


def test_kombu_dead_letter_arguments_keep_evicted_and_rejected_messages(scenario):
    dead = declare(scenario.connection, {}, "dead")
    queue = declare(scenario.connection, TO_DEAD | {"x-max-length": 2})
    for number in range(3):
        Producer(scenario.connection).publish(number, routing_key="q")
    queue.get().reject()
    assert [message.payload for message in iter(dead.get, None)] == [0, 1]


@pytest.mark.parametrize(
    "arguments", [{"x-max-length": 2}, {"x-max-length": 2, "x-overflow": "reject-publish"}, {"x-max-length-bytes": 900}]
)
def test_kombu_rejected_messages_are_kept_and_do_not_use_up_a_limit(scenario, arguments):
    queue = declare(scenario.connection, arguments)
    for number in range(4):
        Producer(scenario.connection).publish(number, routing_key="q")
        queue.get().reject()
    assert sum(len(scenario.states(name)) for name in queue_names(scenario.client)) == 4


def test_kombu_older_release_of_a_program_does_not_undo_the_settings_of_the_newer(scenario, monkeypatch, caplog):
    old, new = ({"attempts_max": count, "tags": {"release": str(count)}} for count in (5, 7))
    for arguments in (old, new, old):  # The old program reconnects.
        declare(scenario.connection, arguments)
    kombu_settings._APPLIED.clear()  # Both programs start again.
    for arguments in (new, old, old):
        declare(scenario.connection, arguments)
    assert caplog.text.count("trimaran queues set q attempts_max=5") == 1
    assert (settings_of(scenario)["attempts_max"], settings_of(scenario)["tags"]["release"]) == (7, "7")
    monkeypatch.setattr(kombu_settings, "REPLACED_KEPT_S", 0)
    kombu_settings._APPLIED.clear()
    declare(scenario.connection, old)
    assert settings_of(scenario)["attempts_max"] == 5


def test_kombu_declaration_that_would_drop_messages_is_not_applied(scenario, caplog):
    scenario.send("q", 1, 2, 3)
    declare(scenario.connection, {"x-max-length": 1})
    assert (len(scenario.states("q")), "drops up to 2 messages" in caplog.text) == (3, True)
    declare(scenario.connection, {"x-max-length": 3})
    assert settings_of(scenario)["messages_max"] == 3


async def test_kombu_program_runs_if_its_key_cannot_apply_a_setting_or_a_binding(caplog):
    def check(port):
        with Client(f"http://127.0.0.1:{port}", key=f"{ADMIN}:{SECRET}") as admin:
            queue = admin.queue("staging-q").create(attempts_max=5)
            admin.topic("staging-x").create().subscribe(queue, name=sanitize_name("q key"), pattern="#")
        with Connection(f"trimaran://127.0.0.1:{port}/staging", userid=KEY_ID, password=SECRET) as connection:
            declare(connection, {"attempts_max": 5})
            assert caplog.messages == []
            declare(connection, {"attempts_max": 7}).bind_to("x", "key")
            Producer(connection).publish("x", exchange="x", routing_key="key", mandatory=True)
            setting, binding = caplog.messages
            assert "trimaran queues set staging-q attempts_max=7" in setting
            assert "pattern=#" in binding
            with pytest.raises(APIError, match="fifo"):
                declare(connection, {"fifo": True})

    async with keyed_gateway() as node:
        make_granted_key(node, ADMIN, SECRET, "admin:*")
        make_granted_key(node, KEY_ID, SECRET, "producer:staging-*")
        await asyncio.to_thread(check, node.port)


def test_kombu_binding_knows_the_type_that_another_connection_declared(scenario):
    with scenario.connection.clone() as other:
        Exchange("news", type="fanout")(other).declare()
    queue = declare(scenario.connection, {})
    queue.bind_to("news", "one")
    Producer(scenario.connection).publish("x", exchange="news", routing_key="another")
    assert queue.get().payload == "x"


def test_kombu_mandatory_message_needs_a_queue(scenario):
    Queue("q", Exchange("x"), "bound")(scenario.connection).declare()
    publish = Producer(scenario.connection).publish
    publish("x", exchange="x", routing_key="bound", mandatory=True)
    with pytest.raises(ChannelError):
        publish("x", exchange="x", routing_key="unbound", mandatory=True)
    with pytest.raises(scenario.connection.channel_errors):
        publish("x", routing_key="missing", mandatory=True, delivery_mode="transient")


@pytest.mark.parametrize("kind", ["direct", "topic"])
def test_kombu_task_whose_routing_key_has_no_queue_is_refused(scenario, kind):
    queue = Queue("q", Exchange("x", type=kind), "bound")(scenario.connection)
    queue.declare()
    publish = partial(Producer(scenario.connection).publish, "x", exchange="x")
    publish(routing_key="bound", headers=TASK)
    publish(routing_key="unbound")
    with pytest.raises(ChannelError, match="unbound"):
        publish(routing_key="unbound", headers=TASK)
    queue.queue_unbind()
    with pytest.raises(ChannelError):
        publish(routing_key="bound", headers=TASK)


def test_kombu_task_may_be_broadcast_to_nobody(scenario):
    Exchange("news", type="fanout")(scenario.connection).declare()
    scenario.client.topic("unlabelled").create()
    publish = partial(Producer(scenario.connection).publish, "x", routing_key="any", headers=TASK)
    publish(exchange="news")
    publish(exchange="unlabelled")
    scenario.client.topic("unlabelled").subscribe(scenario.client.queue("q").create(), pattern="other")
    with pytest.raises(ChannelError):
        publish(exchange="unlabelled")


@pytest.mark.parametrize(("exchange", "name"), [("", "timeout"), ("x", "confirm_timeout")])
def test_kombu_publish_ends_at_its_timeout(scenario, monkeypatch, exchange, name):
    Queue("q", Exchange("x"), "q")(scenario.connection).declare()
    message = scenario.connection.default_channel.prepare_message("x")
    publish = scenario.connection.default_channel.basic_publish
    publish(message, exchange, "q", **{name: 60})
    with pytest.raises(TimeoutError):
        publish(message, exchange, "q", **{name: 1e-9})


def test_kombu_conditions_of_a_deletion_are_checked(scenario):
    queue = Queue("q", Exchange("x"), "q")(scenario.connection)
    queue.declare()
    message_id = scenario.client.queue("q").send("later", delay=3600)
    with pytest.raises(PreconditionFailed):
        queue.delete(if_empty=True)
    with pytest.raises(PreconditionFailed):
        queue.exchange.delete(if_unused=True)
    with scenario.consumer("q"):
        eventually_blocking(lambda: scenario.client.request("GET", "/v1/live-consumers")["consumers"])
        with pytest.raises(PreconditionFailed):
            queue.delete(if_unused=True)
    scenario.client.queue("q").cancel(message_id)
    queue.delete(if_empty=True)
    queue.exchange.delete(if_unused=True)
    assert queue_names(scenario.client) == []


PLAIN = [2**63 - 1, -(2**63), 2**64 + 1, 0.1, -0.0, float("nan"), float("inf"), "", "Zoë \U0001f6a2\0", None, True]
TYPED = [b"", b"text", b"\xff\0", datetime(2030, 1, 31, tzinfo=UTC), Decimal("1.10"), UUID(int=7), "\udcff"]
CHANGING = [{1: "a"}, {None: "a"}, {"__type__": "uuid", "__value__": 1}, datetime(2030, 1, 31, tzinfo=ZoneInfo("CET"))]


def random_value(choose, leaves, depth=2):
    members = [random_value(choose, leaves, depth - 1) for _ in range(choose.randint(0, 3) if depth else 0)]
    return choose.choice([choose.choice(leaves), members, {f"k{at}": each for at, each in enumerate(members)}])


@pytest.mark.parametrize("seed", range(2))
def test_kombu_message_arrives_as_it_was_sent_or_the_send_fails(scenario, monkeypatch, seed):
    monkeypatch.setitem(serialization.registry._encoders, "latin", serialization.codec("text/x-latin", "latin-1", str))
    choose = random.Random(seed)
    queue = declare(scenario.connection, {})
    refused = 0
    for _ in range(60):
        is_safe = choose.random() < 0.7
        header, custom = (random_value(choose, PLAIN + TYPED + ([] if is_safe else CHANGING * 9)) for _ in range(2))
        body, form = choose.choice(
            [
                *((random_value(choose, PLAIN), {"serializer": name}) for name in ("json", "pickle", "yaml")),
                ("Zoë", {"serializer": "latin"}),
                ("Zoë", {"content_type": "text/csv", "content_encoding": "utf-16"}),
                (choose.randbytes(choose.randint(0, 9)), {"content_type": "image/png"}),
                (choose.choice(["", "Zoë", b"\xff"]), {"serializer": "raw"}),
            ]
        )
        compression = None if form.get("serializer") == "latin" else choose.choice([None, "gzip"])
        try:
            Producer(scenario.connection).publish(
                body, routing_key="q", headers={"h": header}, custom=custom, compression=compression, **form
            )
        except TypeError:
            assert not is_safe
            refused += 1
            continue
        message = queue.get(no_ack=True, accept={"json", "pickle", "yaml", "text/x-latin", "text/csv", "image/png"})
        message.accept = {message.content_type}
        arrived = message.payload
        if isinstance(body, str) and arrived in (body.encode(), b""):  # kombu does not decode raw or empty text.
            arrived = arrived.decode()
        assert repr((arrived, message.headers["h"], message.properties["custom"])) == repr((body, header, custom))
        assert message.content_type == form.get("content_type", message.content_type)
    assert refused
