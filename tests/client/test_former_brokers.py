"""Settings from the Redis and RabbitMQ brokers of dramatiq and taskiq take effect, or log one warning."""

import inspect
import logging

import dramatiq
import pika
import pytest
import redis.asyncio
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from taskiq import TaskiqDepends
from taskiq.brokers.inmemory_broker import InmemoryResultBackend
from taskiq.depends.progress_tracker import ProgressTracker

from tests.client import test_dramatiq, test_taskiq
from tests.waiting import WAIT_TIMEOUT_S
from trimaran.adapters.amqp_arguments import warn_once
from trimaran.dramatiq import TrimaranBroker as DramatiqBroker
from trimaran.taskiq import TrimaranBroker as TaskiqBroker
from trimaran.testing import InMemoryCluster

URL = "http://127.0.0.1:1"
TASKIQ_ARGUMENTS = """
    additional_streams approximate consumer_group_name consumer_id consumer_name idle_timeout master_name maxlen
    max_connection_pool_size min_other_sentinels mkstream sentinel_kwargs sentinels unacknowledged_batch_size
    unacknowledged_lock_timeout xread_block dead_letter_queue delay_queue delayed_message_exchange exchange
    delayed_message_exchange_plugin loop task_queues login ssl_context client_properties reconnect_interval fail_fast
"""
"""The arguments of taskiq-redis 1.2 and taskiq-aio-pika 0.6 that have no effect."""
both_brokers = pytest.mark.parametrize("kind", [DramatiqBroker, TaskiqBroker], ids=["dramatiq", "taskiq"])


@pytest.fixture(autouse=True)
def forget_warnings():
    warn_once.cache_clear()


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "trimaran" and each.levelno >= logging.WARNING]


def arguments_of(*classes):
    found = [each for kind in classes for each in inspect.signature(kind.__init__).parameters.values()]
    return {each.name for each in found if each.kind is not each.VAR_KEYWORD} - {"self"}


def queue_of(broker):
    return broker.queue if isinstance(broker, TaskiqBroker) else broker.queue("taskiq").core


@both_brokers
def test_each_ignored_argument_warns_once_without_its_value(kind, caplog):
    if kind is DramatiqBroker:
        names = arguments_of(RedisBroker, RabbitmqBroker, redis.Redis, pika.ConnectionParameters)
    else:
        names = arguments_of(redis.asyncio.Redis, redis.asyncio.RedisCluster, redis.asyncio.BlockingConnectionPool)
        names.update(TASKIQ_ARGUMENTS.split())
    names = sorted(names - {"url", "middleware", "namespace", "db", "virtual_host", "confirm_delivery"})
    for name in names:
        caplog.clear()
        for _ in range(2):
            kind(URL, **{name: "hunter2"})
        (warning,) = warnings(caplog)
        assert f" {name}." in warning
        assert "hunter2" not in warning


@both_brokers
def test_misspelt_argument_is_still_refused(kind):
    with pytest.raises(TypeError, match="kye"):
        kind(URL, kye="a:b")


@both_brokers
@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ({"namespace": "staging"}, "staging-taskiq"),
        ({"namespace": "shop", "db": 2}, "2-shop-taskiq"),
        ({"virtual_host": "/staging"}, "staging-taskiq"),
        ({"virtualhost": "staging"}, "staging-taskiq"),
        ({"url": f"{URL}?db=2"}, "2-taskiq"),
        ({"namespace": "dramatiq", "db": 0, "virtual_host": "/", "confirm_delivery": True, "host": None}, "taskiq"),
    ],
)
def test_environments_get_their_own_queues(kind, arguments, name, caplog):
    assert queue_of(kind(**{"url": URL} | arguments)).name == name
    assert not warnings(caplog)


@both_brokers
@pytest.mark.parametrize("join", [list, ";".join, ",".join], ids=["list", "semicolon", "comma"])
def test_url_parts_of_a_former_broker_warn(kind, join, caplog):
    broker = kind(url=join([f"{URL}/0?heartbeat=5", f"{URL}/proxy?heartbeat=5&novel=1", "http://a:b;c@127.0.0.1:1"]))
    assert queue_of(broker).client.nodes.urls == [f"{URL}/0", f"{URL}/proxy", "http://a:b;c@127.0.0.1:1"]
    for warning, word in zip(warnings(caplog), ["namespace=", "heartbeat", "novel"], strict=True):
        assert word in warning


def test_dramatiq_variable_for_dead_letters_warns(monkeypatch, caplog):
    monkeypatch.setenv("dramatiq_dead_message_ttl", "1000")
    DramatiqBroker(URL)
    (warning,) = warnings(caplog)
    assert "retention" in warning


def test_dramatiq_accepts_past_delays_and_any_priority(trimaran_client, caplog):
    broker = DramatiqBroker(trimaran_client.url)
    actor = dramatiq.actor(lambda: None, broker=broker)
    for priority in (255, 10, 9, -1):
        actor.send_with_options(delay=-5, broker_priority=priority)
    found = [(each["state"], each.get("priority", 0)) for each in broker.queue("default").peek()]
    assert found == [("ready", 9)] * 3 + [("ready", 0)]
    assert len(warnings(caplog)) == 1
    broker.close()


def test_dramatiq_expected_exception_logs_no_warning(trimaran_client, caplog):
    broker = DramatiqBroker(trimaran_client.url)
    dramatiq.actor(lambda: 1 / 0, broker=broker, throws=ZeroDivisionError).send()
    broker.queue("default").send("another producer's")
    with test_dramatiq.worker(broker):
        broker.join("default", timeout=test_dramatiq.TIMEOUT_MS)
    (warning,) = warnings(caplog)
    assert "not a dramatiq message" in warning
    assert broker.queue("default").info()["dead"] == 2
    broker.join("default", interval=1)
    broker.join("default", min_successes=1, idle_time=1)
    broker.close()


async def test_taskiq_labels_do_not_raise_or_move_a_task_by_default(caplog):
    async with InMemoryCluster() as client:
        broker = TaskiqBroker(client.url)
        task = broker.register_task(lambda: None, "task")
        for queue, priority in [("gpu", 255), ("gpu", 10), ("taskiq", -1)]:
            await task.kicker().with_labels(queue_name=queue, priority=priority, delay=-0.5).kiq()
        found = [(each["state"], each.get("priority", 0)) for each in await broker.queue.peek()]
        await broker.shutdown()
    assert found == [("ready", 9), ("ready", 9), ("ready", 0)]
    priority, label = warnings(caplog)
    assert "0 to 9" in priority
    assert "other_queues=['gpu']" in label


@pytest.mark.parametrize("ack_type", ["when_saved", "when_received"])
async def test_taskiq_task_for_another_queue_returns_its_result_and_progress(ack_type):
    async def render(tracker: ProgressTracker = TaskiqDepends()) -> int:  # noqa: B008
        await tracker.set_progress("half")
        return 7

    async with InMemoryCluster() as client:
        sender = TaskiqBroker(client.url, other_queues=["idle", "gpu.large"], namespace="staging")
        gpu = TaskiqBroker(client.url, queue_name="gpu.large", namespace="staging")
        gpu.register_task(render, "render", ack_type=ack_type)
        task = await sender.register_task(render, "render", queue_name="gpu.large", ack_type=ack_type).kiq()
        assert not await task.is_ready()
        async with test_taskiq.worker(gpu):
            assert (await task.wait_result(test_taskiq.POLL_S, WAIT_TIMEOUT_S)).return_value == 7
        assert (await task.get_progress() is not None) == (ack_type == "when_saved")
        await sender.shutdown()


async def test_taskiq_arguments_with_an_equivalent_take_effect(caplog):
    async with InMemoryCluster() as client:
        results = InmemoryResultBackend()
        labels = {"label_for_routing": "to", "label_for_priority": "rank"}
        broker = TaskiqBroker(
            client.url, other_queues="gpu", result_backend=results, task_id_generator=lambda: "id", **labels
        )
        await broker.register_task(lambda: None, "task", to="gpu", rank=3).kiq()
        assert [(each["key"], each["priority"]) for each in await client.queue("gpu").peek()] == [("id", 3)]
        assert broker.result_backend is results
        await broker.shutdown()
    assert [TaskiqBroker(URL, **{name: 3})._prefetch for name in ("qos", "xread_count")] == [3, 3]
    assert TaskiqBroker(URL, qos=3, xread_count=4)._prefetch == 3
    assert not warnings(caplog)
