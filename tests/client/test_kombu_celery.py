"""Celery's features on the kombu transport: mingle, control commands, events, order, expiry and large tasks."""

import asyncio
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.exceptions import Reject
from celery.worker.consumer.mingle import Mingle
from celery.worker.request import Request
from kombu import Connection, Exchange, Producer, Queue, pools
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from kombu.utils.json import loads

from tests.api.keys import keyed_gateway, make_granted_key
from tests.api.test_grants import ADMIN
from tests.aws.callers import KEY_ID, SECRET
from tests.client import test_kombu
from tests.client.test_kombu import TIMEOUT_S, queue_names
from tests.waiting import eventually_blocking
from trimaran import AccessDenied, Full, Unavailable
from trimaran.adapters.amqp_arguments import warn_once

cluster = test_kombu.cluster
scenario = test_kombu.scenario
EVENTS = Queue("monitor", Exchange("celeryev", type="topic"), "#")


@contextmanager
def application(url):
    warn_once.cache_clear()
    with Celery(broker=url.replace("http", "trimaran"), set_as_current=False) as app:
        yield app
        pools.reset()  # kombu caches pools by address, and a later test may get the same port


@pytest.fixture
def app(cluster):
    with application(cluster.url) as app:
        yield app


def mingle(app, revoked):
    """Run a new worker's mingle step, which adds to `revoked`."""
    state = SimpleNamespace(revoked=revoked, merge_revoked=revoked.update)
    with app.connection() as connection:
        worker = SimpleNamespace(
            app=app, connection=connection, hostname="new", controller=SimpleNamespace(state=state)
        )
        step = Mingle(worker)
        assert step.enabled
        step.start(worker)
    return revoked


@pytest.mark.parametrize("count", [1, 50_000])
def test_mingle_passes_revoked_ids_to_a_new_worker(app, scenario, monkeypatch, count):
    monkeypatch.setattr("trimaran.adapters.kombu_worker.REPLY_TIMEOUT_S", 60)
    assert mingle(app, set()) == set()
    ids = [str(uuid4()) for _ in range(count)]
    handlers = {"hello": lambda state, **_: {"revoked": ids}}
    app.control.mailbox.Node("old", channel=scenario.connection.channel(), handlers=handlers).listen()
    with ThreadPoolExecutor() as threads:
        threads.submit(scenario.connection.drain_events, timeout=TIMEOUT_S)
        assert len(mingle(app, set(ids[1:]))) == count


@contextmanager
def old_worker(app, connection, hellos):
    """Answer that many hellos, each with one more revoked id."""
    ids = iter(map(str, range(hellos)))
    handlers = {"hello": lambda state, **_: {"revoked": [next(ids)]}}
    app.control.mailbox.Node("old", channel=connection.channel(), handlers=handlers).listen()
    with ThreadPoolExecutor(1) as threads:
        for _ in range(hellos):
            threads.submit(connection.drain_events, timeout=TIMEOUT_S)
        yield


def test_mingle_asks_again_after_it_has_waited_for_a_dead_worker(app, scenario):
    app.control.mailbox.get_queue("dead")(scenario.connection).declare()
    with old_worker(app, scenario.connection, 2):
        assert "1" in mingle(app, set())


def test_worker_starts_beside_an_application_that_uses_pickle(app, scenario, cluster, caplog, monkeypatch):
    monkeypatch.setattr("trimaran.adapters.kombu_worker.REPLY_TIMEOUT_S", 60)
    with application(cluster.url) as other:
        other.conf.task_serializer = "pickle"
        with old_worker(other, scenario.connection, 1):
            mingle(app, set())
    assert "may run revoked tasks" in caplog.text


def test_mingle_sends_nothing_without_remote_control(app, scenario):
    mailbox = app.control.mailbox.get_queue("old")(scenario.connection)
    mailbox.declare()
    app.conf.worker_enable_remote_control = False
    assert (mingle(app, set()), mailbox.get()) == (set(), None)


@pytest.mark.parametrize("grants", [["manager:celery"], ["manager:celery*,reply*,old*"]], ids=["topic", "queue"])
async def test_worker_starts_if_its_key_does_not_permit_mingle(caplog, grants):
    def check(port):
        url = f"http://{KEY_ID}:{SECRET.replace('/', '%2F')}@127.0.0.1:{port}"
        with application(url) as app, app.connection() as connection:
            if "old" in grants[0]:
                app.control.mailbox.get_queue("old")(connection).declare()
            mingle(app, set())

    async with keyed_gateway() as node:
        make_granted_key(node, ADMIN, SECRET, "admin:*")
        make_granted_key(node, KEY_ID, SECRET, *grants)
        await asyncio.to_thread(check, node.port)
    assert "may run revoked tasks" in caplog.text


def test_worker_starts_if_a_quota_does_not_permit_mingle(app, scenario, cluster, caplog):
    app.control.mailbox.get_queue("old")(scenario.connection).declare()
    cluster.request("PUT", "/v1/quotas/*", {"queues": 1})
    mingle(app, set())
    assert "may run revoked tasks" in caplog.text


def test_new_producer_passes_a_frozen_first_node(cluster, monkeypatch):
    monkeypatch.setattr("trimaran.kombu.PROBE_TIMEOUT_S", 1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        urls = f"http://127.0.0.1:{frozen.getsockname()[1]};{cluster.url}"
        with application(urls) as app:
            app.send_task("greet", retry=False)
    assert cluster.queue("celery").info()["ready"] == 1


def test_connection_waits_for_a_node_that_is_only_slow(app, monkeypatch):
    monkeypatch.setattr("trimaran.kombu.PROBE_TIMEOUT_S", 1e-6)
    with app.connection() as connection:
        assert connection.connect()


def hold_requests(connection, monkeypatch):
    """Make background requests fail until the returned state is open."""
    state = SimpleNamespace(is_open=False, attempts=0)
    request = connection.transport.cluster.core.request

    async def held(*arguments, **options):
        state.attempts += 1
        if not state.is_open:
            raise Unavailable("no node responded", "not_done")
        return await request(*arguments, **options)

    monkeypatch.setattr(connection.transport.cluster.core, "request", held)
    return state


def test_events_do_not_wait_in_an_outage_and_the_newest_arrive_in_order(app, scenario, monkeypatch, caplog):
    monkeypatch.setattr("trimaran.adapters.kombu_publisher.BUFFER_SIZE", 3)
    monkeypatch.setattr("trimaran.adapters.kombu_publisher.FLUSH_TIMEOUT_S", 60)
    monitor = EVENTS(scenario.connection)
    monitor.declare()
    with app.connection() as connection:
        outage = hold_requests(connection, monkeypatch)
        dispatcher = app.events.Dispatcher(connection, buffer_while_offline=False)
        for number in range(6):
            dispatcher.send("worker-heartbeat", number=number)
            eventually_blocking(lambda: outage.attempts, timeout_s=TIMEOUT_S)
        outage.is_open = True
    assert [message.payload["number"] for message in iter(monitor.get, None)] == [0, 3, 4, 5]
    assert caplog.text.count("Dropping the oldest") == 1


def test_connection_closes_in_an_outage(app, monkeypatch, caplog):
    monkeypatch.setattr("trimaran.adapters.kombu_publisher.FLUSH_TIMEOUT_S", 0.01)
    monkeypatch.setattr("trimaran.adapters.kombu_topology.DISCARD_TIMEOUT_S", 0.01)
    monkeypatch.setattr("trimaran.adapters.kombu_topology._DELETE_AT_EXIT", {})
    with app.connection() as connection:
        app.control.mailbox.Node("worker", channel=connection.channel()).listen()
        monkeypatch.setattr(connection.transport.cluster.core, "request", lambda *_, **__: asyncio.Event().wait())
        app.events.Dispatcher(connection).send("worker-offline")
    assert "Dropping unsent" in caplog.text


def test_commands_and_transient_messages_are_still_confirmed(app, scenario, cluster):
    cluster.queue("full").create(messages_max=1).send("x")
    for exchange in (app.control.mailbox.exchange, Exchange("news", type="fanout")):
        Queue("full", exchange)(scenario.connection).declare()
    with pytest.raises(OperationalError):
        app.control.revoke("7")
    for headers in ({}, {"task": "greet"}):
        with pytest.raises(Full):
            Producer(scenario.connection).publish("x", exchange="news", delivery_mode=1, headers=headers)


SCRIPT = """
import celery, gc, os, sys
app = celery.Celery(broker=sys.argv[1])
app.control.ping(timeout=0.01)
celery.Celery(broker=sys.argv[1]).control.ping(timeout=0.01, connection=app.connection())
gc.collect()
sys.modules["trimaran.adapters.kombu_publisher"].FLUSH_TIMEOUT_S = 30
dispatcher = app.events.Dispatcher(app.connection())
dispatcher.send("worker-online")
if not (child := os.fork()):
    dispatcher.send("worker-heartbeat")
    dispatcher.connection.close()
    app.events.Dispatcher(app.connection()).send("task-sent")
    os._exit(0)
os.waitpid(child, 0)
dispatcher.send("worker-offline")
"""


def test_script_without_the_import_sends_each_event_once_and_exits_silently(scenario, cluster):
    monitor = EVENTS(scenario.connection)
    monitor.declare()
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", SCRIPT, cluster.url.replace("http", "trimaran")]
    environment = os.environ | {"CELERY_CONFIG_MODULE": "trimaran.kombu"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert sorted(each.payload["type"] for each in iter(monitor.get, None)) == [
        "task-sent",
        "worker-heartbeat",
        "worker-offline",
        "worker-online",
    ]


def test_workers_of_the_same_name_each_hear_commands_and_outlast_each_other(app, scenario):
    mailbox = app.control.mailbox.get_queue("worker")
    with scenario.consumer(mailbox):
        with app.connection() as old:
            mailbox(old).declare()
            app.control.revoke("7")
            assert mailbox(old).get().payload == scenario.next().payload
        app.control.revoke("8")
        assert scenario.next().payload["arguments"]["task_id"] == "8"


def test_auto_delete_queue_gets_an_expiry_with_its_first_consumer(scenario, cluster):
    consumer = scenario.consumer(Broadcast("news"))
    queue = cluster.queue(*queue_names(cluster))
    assert not queue.info()["settings"]["delete_unused_after_ms"]
    with consumer:
        assert queue.info()["settings"]["delete_unused_after_ms"] == 3_600_000


def test_auto_delete_queue_outlasts_a_busy_consumer_without_a_stream(cluster, monkeypatch):
    monkeypatch.setenv("TRIMARAN_STREAM", "false")
    monkeypatch.setattr("trimaran.adapters.kombu_topology.KEEP_ALIVE_INTERVAL_S", 0.01)
    with Connection(cluster.url.replace("http", "trimaran")) as connection:
        nodes = connection.transport.cluster.core.nodes
        monkeypatch.setattr(nodes, "request", Mock(wraps=nodes.request))
        channel = connection.channel()
        channel.basic_qos(prefetch_count=1)
        Producer(channel).publish("long", routing_key="tasks", declare=[Queue("tasks")])
        assert channel.basic_get("tasks")
        with connection.Consumer(Queue("news", auto_delete=True), channel=channel):
            for _ in range(4):
                cluster.advance_time(1800)
                nodes.request.reset_mock()
                eventually_blocking(lambda: nodes.request.call_count > 2, timeout_s=TIMEOUT_S)
            assert "news" in queue_names(cluster)


@pytest.mark.parametrize(("strategy", "expected"), [("priority", "bbaa"), ("sorted", "aabb")])
def test_queue_order_strategy_empties_the_first_queue_first(scenario, strategy, expected):
    scenario.connection.transport_options["queue_order_strategy"] = strategy
    scenario.send("a", "a", "a")
    scenario.send("b", "b", "b", "b")
    busy = Queue("b")(scenario.connection).get()
    with scenario.consumer("b", "a", prefetch=1):
        busy.ack()
        for _ in range(4):
            scenario.next().ack()
    assert "".join(message.payload for message in scenario.received) == expected


@pytest.mark.parametrize(
    ("order", "expected"), [(None, [50, 3, 0]), ("highest_first", [50, 3, 0]), ("lowest_first", [0, 3, 50])]
)
def test_priority_order_is_chosen_or_warned_about(app, scenario, caplog, order, expected):
    app.conf.broker_transport_options = {"priority_order": order} if order else {}
    for priority in (3, None, 50):
        app.send_task("greet", priority=priority)
    assert [each.properties["priority"] for each in iter(Queue("celery")(scenario.connection).get, None)] == expected
    assert (caplog.text.count("priority_order"), caplog.text.count("above 9")) == (order is None, 1)


def test_lowest_first_sends_a_task_without_a_priority_to_a_queue_without_priorities(app, cluster, monkeypatch):
    app.conf.broker_transport_options = {"priority_order": "lowest_first"}
    queue = cluster.queue("celery").create(fair=True)
    for priority in (None, 0):
        app.send_task("greet", priority=priority)
    with pytest.raises(OperationalError, match="Omit the priority"):
        app.send_task("greet", priority=3, retry_policy={"max_retries": 0})
    assert queue.info()["ready"] == 2

    monkeypatch.setattr("trimaran.adapters.kombu_producing.PRIORITY_RETRY_INTERVAL_S", 0)
    queue.delete()
    queue.create()
    app.send_task("greet")
    assert [message["priority"] for message in queue.peek()] == [9]


def test_waiting_task_has_no_lifetime(app, cluster):
    app.send_task("greet")
    cluster.advance_time(400 * 86400)
    assert cluster.queue("celery").receive_batch(wait=0)


@pytest.mark.parametrize("unset", [False, True])
def test_queues_for_results_commands_and_events_have_a_lifetime(app, cluster, unset):
    app.conf.result_backend = "rpc://"
    if unset:
        names = "result_expires control_queue_ttl control_queue_expires event_queue_ttl event_queue_expires"
        app.conf.update(dict.fromkeys(names.split()), control_queue_exclusive=False, event_queue_exclusive=False)
    with app.connection() as connection:
        mailbox = app.control.mailbox
        events = app.events.Receiver(connection).queue
        for queue in (app.backend.binding, mailbox.get_queue("worker"), mailbox.reply_queue, events):
            queue(connection).declare()
        settings = [each["settings"] for each in cluster.request("GET", "/v1/queues")["queues"]]
    assert [bool(each["retention_ms"] and each["delete_unused_after_ms"]) for each in settings] == [True] * 4


def test_commands_events_and_broadcasts_pass_queues_that_have_vanished(app, scenario, cluster):
    with app.connection() as gone:
        queues = (app.control.mailbox.get_queue("gone"), app.events.Receiver(gone).queue, Broadcast("news"))
        for queue in queues:
            queue(gone).declare()
        for name in queue_names(cluster):
            cluster.queue(name).delete()
        with scenario.consumer(app.control.mailbox.get_queue("worker"), EVENTS, Broadcast("news")):
            app.control.revoke("7")
            assert scenario.next().payload["method"] == "revoke"
            app.events.Dispatcher(scenario.connection).send("task-sent")
            assert scenario.next().payload["type"] == "task-sent"
            Producer(scenario.connection).publish("x", exchange="news")
            assert scenario.next().payload == "x"


async def test_missing_key_is_asked_for_in_the_broker_url():
    def check(port):
        with (
            Connection(f"trimaran://127.0.0.1:{port}") as connection,
            pytest.raises(AccessDenied, match="trimaran://ID:SECRET@"),
        ):
            connection.transport.establish_connection()

    async with keyed_gateway() as node:
        make_granted_key(node, ADMIN, SECRET, "admin:*")
        await asyncio.to_thread(check, node.port)


@pytest.mark.parametrize("protocol", [1, 2])
def test_expired_task_reaches_a_worker_which_revokes_it(app, scenario, cluster, protocol):
    app.conf.task_protocol = protocol
    app.send_task("greet", expires=5)
    cluster.advance_time(10)
    assert Queue("celery")(scenario.connection).get() is not None


@pytest.mark.parametrize(("serializer", "compression"), [("json", None), ("pickle", "gzip"), ("yaml", None)])
def test_task_of_protocol_1_waits_in_the_cluster_and_is_found_by_its_id(app, cluster, serializer, compression):
    app.conf.update(task_protocol=1, task_serializer=serializer)
    task = app.send_task("greet", countdown=3600, compression=compression)
    assert [each["state"] for each in cluster.queue("celery").find(task.id)] == ["delayed"]


def test_task_of_protocol_1_is_refused_if_reading_it_means_loading_an_untrusted_pickle(app, monkeypatch):
    monkeypatch.setattr("celery._state._get_active_apps", lambda: [app])
    app.conf.task_protocol = 1
    with pytest.raises(ValueError, match="accept_content"):
        app.send_task("greet", serializer="pickle")


def test_task_is_not_dropped_for_being_transient(app):
    with pytest.raises(OperationalError, match="celery"):
        app.send_task("greet", delivery_mode="transient", declare=[], retry_policy={"max_retries": 0})


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("count", [100, 60_000])
def test_only_an_oversized_task_is_compressed_and_plain_kombu_reads_it(app, cluster, serializer, count):
    rows = [{"name": f"Zoë {number}"} for number in range(count)]
    app.send_task("load", [rows], serializer=serializer, argsrepr="rows")
    (stored,) = cluster.queue("celery", str).receive_batch()
    with Connection("memory://") as plain:
        message = plain.channel().message_to_python(loads(stored.body))
    message.accept = {message.content_type}
    assert (message.payload[0][0] == rows, "compression" in message.headers) == (True, count > 100)


def test_compressed_message_can_be_published_again_with_its_headers(scenario):
    queue = Queue("large")(scenario.connection)
    headers = {}
    for _ in range(2):
        Producer(scenario.connection).publish(["x" * 2**20], routing_key="large", declare=[queue], headers=headers)
        message = queue.get()
        headers = message.headers
        assert (len(message.payload[0]), headers) == (2**20, {})


def test_rejected_task_is_dead_lettered_with_its_traceback(app, cluster):
    @app.task(name="refuses", acks_late=True, shared=False)
    def refuses():
        raise Reject("no wind")

    refuses.delay()
    with app.connection() as connection:
        message = eventually_blocking(lambda: connection.default_channel.basic_get("celery"))
        request = Request(message, app=app, on_reject=message.reject_log_error)
        try:
            refuses()
        except Reject:
            failure = ExceptionInfo()
        request.on_failure(failure)
    dead = cluster.request("GET", "/v1/queues/celery/messages/1")
    assert (dead["dead"]["reason"], "in refuses" in dead["traceback"]) == ("rejected", True)


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("countdown", [50, 3600])
def test_task_that_an_operator_delivers_early_does_not_wait_for_its_eta(app, cluster, countdown, protocol):
    app.conf.task_protocol = protocol
    app.send_task("greet", countdown=countdown)
    cluster.request("PATCH", "/v1/queues/celery/messages/1", {"delay_ms": 0})
    with app.connection() as connection:
        assert connection.default_channel.basic_get("celery").headers["eta"] is None


@pytest.mark.parametrize("change", [None, {"priority": 5}])
def test_task_keeps_its_eta_if_the_clusters_clock_is_ahead(app, cluster, change):
    app.send_task("greet", countdown=240)
    if change:
        cluster.request("PATCH", "/v1/queues/celery/messages/1", change)
    cluster.advance_time(300)
    with app.connection() as connection:
        assert connection.default_channel.basic_get("celery").headers["eta"]
