"""A key that may only read a resource can declare it as it is, and learns nothing else from trying."""

import asyncio

import dramatiq
import pytest
from celery import Celery
from kombu import pools

import trimaran.kombu  # noqa: F401 - it makes the transport known
from tests.api.keys import basic, keyed_gateway, make_granted_key, make_key
from tests.api.test_grants import ADMIN, asked, ready
from tests.api.validated_requests import ask
from tests.aws.callers import JOBS, KEY_ID, NEWS, SECRET, Caller, refused
from trimaran import AccessDenied, APIError, AsyncClient
from trimaran.dramatiq import TrimaranBroker as DramatiqBroker
from trimaran.taskiq import TrimaranBroker as TaskiqBroker

KEY = f"{KEY_ID}:{SECRET}"
TICK = {"queue": "jobs", "every_ms": 60_000, "message": {"body": "hush"}}
RESOURCES = {
    "/v1/queues/jobs": ({"lease_ms": 5000, "dead_letter_queue": "dead"}, {"lease_ms": 6000}),
    "/v1/topics/news": ({"labels": {"tag:a": "1"}}, {"labels": {"tag:a": ""}}),
    "/v1/topics/news/subscriptions/all": ({"queue": "jobs", "filter": {"a": [1]}}, {"filter": {"a": [2]}}),
    "/v1/schedules/tick": (TICK, {"message": {"body": "guess"}}),
    "/v1/consumers/worker": ({"name": "a"}, {"type": "b"}),
}
"""The definition of each resource, and a change to it."""


@pytest.fixture
async def node():
    async with keyed_gateway() as opened:
        make_key(opened, ADMIN, SECRET, "admin")
        for path, (content, _) in RESOURCES.items():
            assert (await asked(opened, ADMIN, "PUT", path, content)).status == 201
        yield opened


async def test_declaration_by_a_reader_succeeds_only_unchanged_and_writes_nothing(node):
    make_key(node, KEY_ID, SECRET, "viewer")
    await asked(node, ADMIN, "POST", "/v1/queues/jobs/pause")
    before = node.client.store.last_index
    for path, (content, change) in RESOURCES.items():
        same = await asked(node, KEY_ID, "PUT", path, content)
        assert (same.status, same["changed"]) == (200, False), path
        assert (await asked(node, KEY_ID, "PUT", path, content | change)).status == 403, path
        assert (await asked(node, KEY_ID, "PUT", f"{path}-new", content)).status == 403, path
    for change, status in (({"lease_ms": 5000}, 200), ({"lease_ms": 6000}, 403), ({"paused": False}, 403)):
        assert (await asked(node, KEY_ID, "PATCH", "/v1/queues/jobs", change)).status == status
    assert node.client.store.last_index == before
    changes = (await asked(node, ADMIN, "GET", "/v1/audit"))["changes"]
    assert {each["status"] for each in changes if each["key"] == KEY_ID} == {403}


async def test_declaration_does_not_confirm_a_guess_at_a_resource_that_the_key_cannot_read(node):
    make_granted_key(node, KEY_ID, SECRET, "producer:tick", "consumer:tick", "manager:topics/jobs,queues/news")
    for path, (content, change) in RESOURCES.items():
        right, wrong = [await asked(node, KEY_ID, "PUT", path, each) for each in (content, content | change)]
        assert (right.status, right["detail"]) == (403, wrong["detail"]), path


async def test_declaration_through_sns_finds_a_topic_and_a_subscription(node):
    make_granted_key(node, KEY_ID, SECRET, "manager:topics/news", "producer:queues/jobs")
    sns = Caller(node, in_json=False, service="sns", sign=True)
    subscription = {"TopicArn": NEWS, "Protocol": "sqs", "Endpoint": JOBS}
    created = await sns("Subscribe", **subscription)
    grants = [{"roles": ["producer"], "queues": ["topics/new*", "queues/jobs*"]}]
    assert (await asked(node, ADMIN, "PATCH", f"/v1/keys/{KEY_ID}?confirm=true", {"grants": grants})).status == 200
    assert (await sns("CreateTopic", Name="news"))["TopicArn"].endswith(":news")
    assert await sns("Subscribe", **subscription) == created
    await sns("Publish", TopicArn=NEWS, Message="a")
    assert (await refused(sns, "CreateTopic", Name="newer"))[0] == 403
    assert (await refused(sns, "CreateTopic", Name="news", Tags=[{"Key": "a", "Value": "2"}]))[0] == 400
    assert (await refused(sns, "Subscribe", **subscription | {"Endpoint": f"{JOBS}2"}))[0] == 403


async def test_declaration_by_the_client_runs_with_what_is_stored(node, caplog):
    make_granted_key(node, KEY_ID, SECRET, "viewer:*")
    async with AsyncClient(f"http://127.0.0.1:{node.port}", key=KEY) as client:
        news = await client.topic("news").create()
        jobs = await client.queue("jobs", str).create()
        await jobs.create(lease=5)
        await news.subscribe(jobs, name="all", where={"a": [1]})
        assert caplog.messages == []
        for _ in range(2):
            await jobs.create(lease=6)
            await news.subscribe(jobs, name="all", where={"a": [2]})
            await client.schedule("tick").create(jobs, "hush", every=30)
    kept = ["lease=5s", 'filter={"a":[1]}', "every=60s"]
    assert all(value in warning for value, warning in zip(kept, caplog.messages, strict=True))


async def test_declaration_by_the_client_fails_if_its_messages_would_have_no_place(node):
    make_granted_key(node, KEY_ID, SECRET, "viewer:*")
    await asked(node, ADMIN, "PUT", "/v1/queues/other", {})
    async with AsyncClient(f"http://127.0.0.1:{node.port}", key=KEY) as client:
        other = client.queue("other", str)
        for declaration in (
            client.queue("missing").create(),
            client.topic("news").subscribe(other),
            client.topic("news").subscribe(other, name="all"),
            client.schedule("missing").create(other, "hush", every=60),
            client.schedule("tick").create(other, "hush", every=60),
        ):
            with pytest.raises(AccessDenied):
                await declaration


async def test_declaration_that_contradicts_a_stored_setting_is_a_difference_and_an_invalid_one_an_error(node, caplog):
    async with AsyncClient(f"http://127.0.0.1:{node.port}", key=f"{ADMIN}:{SECRET}") as client:
        jobs = await client.queue("jobs").create(fair=True)
        await jobs.create(ageing=60)
        assert "trimaran queues set jobs ageing=60s" in caplog.text
        for invalid in ({"atempts_max": 5}, {"attempts_max": -1}):
            with pytest.raises(APIError, match="tempts_max"):
                await jobs.create(**invalid)


def send_with_celery(address, key):
    with Celery(broker=f"trimaran://{key.replace('/', '%2F')}@{address}", set_as_current=False) as app:
        app.send_task("add", queue="tasks", retry=False)
        pools.reset()  # kombu caches pools by address, and a later test may get the same port


def send_with_dramatiq(address, key):
    broker = DramatiqBroker(f"http://{address}", key=key)
    try:
        dramatiq.actor(lambda: None, broker=broker, actor_name="add", queue_name="tasks").send()
    finally:
        broker.close()


def send_with_taskiq(address, key):
    async def send():
        broker = TaskiqBroker(f"http://{address}", key=key, queue="tasks")
        await broker.startup()
        await broker.register_task(lambda: None, "add").kiq()
        await broker.shutdown()

    asyncio.run(send())


@pytest.mark.parametrize("send", [send_with_celery, send_with_dramatiq, send_with_taskiq])
async def test_declaration_lets_a_framework_send_with_the_producer_role(node, send):
    make_granted_key(node, KEY_ID, SECRET, "producer:tasks")
    for key in (f"{ADMIN}:{SECRET}", KEY):
        await asyncio.to_thread(send, f"127.0.0.1:{node.port}", key)
    assert await ready(node, "tasks") == 2


async def test_declaration_that_only_creates_tells_a_producer_that_the_queue_exists(node):
    make_key(node, KEY_ID, SECRET, "producer")
    headers = {"Authorization": basic(KEY_ID, SECRET), "If-None-Match": "*"}
    assert (await ask(node, "PUT", "/v1/queues/jobs", {}, **headers))["type"] == "urn:trimaran:queue-exists"
