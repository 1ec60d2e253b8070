"""Public names of earlier releases keep working, without warnings."""

import asyncio
import inspect
import pickle
from abc import ABC
from unittest.mock import Mock

import pytest

import trimaran
from trimaran import AsyncClient, AsyncMessage, AsyncQueue, AsyncTopic, Client, Message, Queue, Topic, tasks, testing
from trimaran.cli.terminal.legacy_flags import translate
from trimaran.client.aliases import ARGUMENTS, ATTRIBUTES, GLOBALS
from trimaran.kombu import Transport
from trimaran.taskiq import TrimaranBroker
from trimaran.tasks import App, Worker

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning:trimaran")

MODULES = (trimaran, tasks, testing)
EXPORTS = {name: getattr(module, name) for module in MODULES for name in module.__all__}
CLASSES = EXPORTS | {"Transport": Transport, "TrimaranBroker": TrimaranBroker}


@pytest.mark.parametrize(("old", "new"), GLOBALS.items())
def test_alias_of_a_class_or_function_is_exported_wherever_the_new_name_is(old, new):
    modules = [module for module in MODULES if new in module.__all__]
    assert modules
    for module in modules:
        imported = {}
        exec(f"from {module.__name__} import *", imported)
        assert imported[old] is imported[new]
        assert imported[old].__name__ == new


@pytest.mark.parametrize(
    ("owner", "old", "new"), [(owner, *pair) for owner, renames in ATTRIBUTES.items() for pair in renames.items()]
)
def test_alias_of_an_attribute_reads_and_writes_the_new_one(owner, old, new):
    cls = CLASSES[owner]
    if hasattr(cls, new):
        assert getattr(cls, old) is getattr(cls, new)
        return
    assert any(f"self.{new}" in inspect.getsource(base) for base in cls.__mro__ if "trimaran" in base.__module__)
    instance = cls.__new__(cls)
    setattr(instance, old, 7)
    assert (vars(instance), getattr(instance, old)) == ({new: 7}, 7)


@pytest.mark.parametrize(
    ("owner", "method", "old", "new"),
    [
        (owner, method, *pair)
        for owner, methods in ARGUMENTS.items()
        for method, renames in methods.items()
        for pair in renames.items()
    ],
)
async def test_alias_of_an_argument_is_hidden_and_conflicts_with_the_new_name(owner, method, old, new):
    function = getattr(CLASSES[owner], method)
    parameters = inspect.signature(function).parameters
    assert old not in parameters
    assert new in (tasks.task.TaskOptions.__annotations__ if method == "using" else parameters)

    async def call():
        await function(None, **{old: 1, new: 1})

    with pytest.raises(TypeError, match=rf"{method}\(\) got both '{new}' and its alias '{old}': pass only '{new}'"):
        await call()


def test_blocking_program_with_old_names_works():
    with testing.node() as cluster, Client(cluster.url, patience=5) as client:
        queue = client.queue("q", kind=int).create()
        assert queue.send(1, once="a") == queue.send(1, idempotency_key="a")
        assert queue.send_all([2, 3], once="b", delay=60) == queue.send_all([2, 3], once="b", delay=60)
        cluster.pass_time(60)
        assert len(queue.look(most=2)) == 2
        first, second = queue.take(most=2)
        assert (first.told["body"], first.sent) == ("1", first.sent_at)
        first.give_up("bad")
        with second:
            raise trimaran.GiveUp("bad")
        assert queue.dead_letters() == {"bad": 2}
        assert next(queue.receive(ahead=2)).body == 3
        topic = client.topic("t", kind=int).create()
        topic.subscribe(queue)
        assert topic.publish(4, once="c") == topic.publish(4, once="c") == ["q"]
        assert queue.info()["counts"]["sent"] == 4
        assert client.request("PUT", "/v1/queues/r", document={"fair": True}, once="d")["settings"]["fair"]
        with pytest.raises(trimaran.Refused) as raised:
            client.queue("missing").info()
        assert raised.value.kind == "queue-not-found"
        with pytest.raises(TypeError, match="multiple values for argument 'max_messages'"):
            queue.take(1, most=2)


async def test_async_program_with_old_names_works():
    app = App()

    @app.task
    async def attempt() -> int:
        return tasks.current().attempt

    async with testing.node(app) as cluster, AsyncClient(cluster.url, patience=5) as client:
        queue = await client.queue("q", kind=int).create()
        assert await queue.send_all([1, 2], once="a") == await queue.send_all([1, 2], once="a")
        async for message in queue.receive(ahead=2):
            async with message:
                raise trimaran.Later(60)
            break
        assert (await queue.look(most=1))[0]["state"] == "delayed"
        job = await attempt.using(once="b").aenqueue()
        assert await app.send(await app.here(), attempt, {}, {"once": "b"}) == ("tasks", job.id)
        assert await job.result(timeout=10) == 1
    assert Worker(app, at_a_time=3).concurrency == 3
    assert TrimaranBroker(cluster.url, ahead=1)._prefetch == 1


def test_aliased_coroutine_methods_are_still_coroutine_functions():
    assert all(map(inspect.iscoroutinefunction, (AsyncQueue.take, AsyncTopic.publish, AsyncMessage.give_up)))


def test_mock_specs_accept_old_names():
    for cls in (Queue, Topic, Message):
        assert all(hasattr(Mock(spec=cls), old) for old in ATTRIBUTES.get(cls.__name__, ()))


def test_subclass_override_under_an_old_name_is_called_by_the_library():
    created = []

    class CountingApp(App, ABC):
        def own_client(self):
            created.append(super().own_client())
            return created[-1]

    client = asyncio.run(CountingApp().async_client())
    assert created == [client]


def test_subclass_that_defines_a_new_name_can_call_the_old_one():
    class PeekingQueue(Queue):
        def peek(self):
            return len(self.look(most=1))

    with testing.InMemoryCluster() as client:
        assert PeekingQueue(client, "q", None).create().peek() == 0


async def test_subclass_override_with_an_old_argument_name_receives_the_value():
    keys = []

    class RecordingQueue(AsyncQueue):
        async def post(self, verb, wish=None, *, once=None, keyed=True, trace=None):
            keys.append(once)
            return await super().post(verb, wish, once=once, keyed=keyed, trace=trace)

    async with testing.InMemoryCluster() as client:
        queue = await RecordingQueue(client, "q", kind=int).create()
        await queue.send(1, idempotency_key="a")
    assert keys == ["a"]


def test_exception_pickled_under_an_old_name_loads():
    pickled = b"ctrimaran.client.errors\nNoAnswer\n(Vdown\nVunknown\ntR."
    assert isinstance(pickle.loads(pickled), trimaran.Unavailable)


def test_work_command_accepts_the_old_concurrency_flag():
    assert translate(["work", "shop:app", "--at-a-time", "5"]) == ["work", "shop:app", "--concurrency=5"]
