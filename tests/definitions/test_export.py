"""An export that is applied to an empty cluster gives the same configuration, whatever has made the resources."""

import asyncio
import json
import re

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from tests.aws.callers import Caller
from tests.storage.harness import at_level
from trimaran import AsyncClient
from trimaran.storage.database.memory_store import MemoryStore

pytestmark = pytest.mark.slow

ARN = "arn:aws:{}:us-east-1:000000000000:{}"
INCIDENTAL = {"created", "filter_text"}  # the text of a filter may differ in its white space and escapes
TEXT = st.text("aü =.:", max_size=3)


async def natively(operator, name, fifo, number, text):
    await operator.http("PUT", f"queues/dead-{name}", {"fifo": fifo, "delete_unused_after_ms": 3_600_000})
    await operator.http(
        "PATCH", f"queues/{name}", {"sqs": {"KmsMasterKeyId": text}, "lease_ms": 1000 + number, "paused": True}
    )
    await operator.http("PUT", f"topics/{name}", {"fifo": fifo, "labels": {"team": text}})
    subscription = {"queue": name, "filter": {"k": [text, number, None]}, "dead_letter_queue": f"dead-{name}"}
    await operator.http("PUT", f"topics/{name}/subscriptions/s", subscription)
    await operator.http("PUT", f"queues/{name}/push", {"url": operator.endpoint.url, "concurrency": number})
    await operator.http("PUT", f"quotas/{name}*", {"queues": number})


async def through_aws(operator, name, fifo, number, text):
    sqs, sns = Caller(operator.node, in_json=True), Caller(operator.node, in_json=False, service="sns")
    await sqs("CreateQueue", QueueName=f"sqs-{name}", Attributes={"FifoQueue": "true"} if fifo else {})
    redrive = json.dumps({"deadLetterTargetArn": ARN.format("sqs", f"sqs-{name}"), "maxReceiveCount": number})
    attributes = {"RedrivePolicy": redrive, "VisibilityTimeout": str(number - 1), "KmsMasterKeyId": "k"}
    await sqs("SetQueueAttributes", QueueUrl=f"http://any/1/{name}", Attributes=attributes)
    await sqs("TagQueue", QueueUrl=f"http://any/1/{name}", Tags={"a.b": text})
    topic = (await sns("CreateTopic", Name=name, Attributes={"FifoTopic": "true"} if fifo else {}))["TopicArn"]
    await sns("SetTopicAttributes", TopicArn=topic, AttributeName="DisplayName", AttributeValue=text)
    await sns("TagResource", ResourceArn=topic, Tags=[{"Key": "k", "Value": text}])
    made = await sns("Subscribe", TopicArn=topic, Protocol="sqs", Endpoint=ARN.format("sqs", f"sqs-{name}"))
    await sns(
        "SetSubscriptionAttributes", **made, AttributeName="FilterPolicy", AttributeValue=json.dumps({"k": [text]})
    )


async def with_the_client(operator, name, fifo, number, text):
    async with AsyncClient(f"http://127.0.0.1:{operator.node.port}") as client:
        queue = await client.queue(name).create(attempts_max=number, body_bytes_max=number, tags={"c": text})
        await (await client.topic(name).create(fifo=fifo)).subscribe(queue, where_body={"k": [number]})
        await client.schedule(name[0]).create(queue, text, every=3600 * number, group="g")
        await queue.set_push_target(operator.endpoint.url, timeout=number)


async def from_a_file(operator, name, fifo, number, text):
    await operator.apply(f"""
        scope = "*{name}"
        queues."{name}" = {{ fifo = "{fifo}", rate.messages = {number}, tags.f = "{text}" }}
        queues."brief-{name}".delete_unused_after = "{number}h"
        topics."file-{name}".subscriptions.s.queue = "brief-{name}"
    """)


MAKERS = (through_aws, from_a_file, natively, with_the_client)
STEPS = st.tuples(st.sampled_from(MAKERS), st.sampled_from(["a", "b.fifo"]), st.integers(1, 100), TEXT)


async def configuration(operator):
    """Read the configuration without the commands' code."""
    found = {}

    async def add(path, *fields):
        (entries,) = (each for each in (await operator.http("GET", path)).values() if isinstance(each, list))
        found[path] = [{name: each.get(name) for name in fields or each.keys() - INCIDENTAL} for each in entries]

    await add("queues", "queue", "settings")
    await add("topics", "topic", "fifo", "labels")
    await add("schedules", "schedule", "queue", "every_ms", "message", "paused", "overlap", "catch_up")
    await add("push-targets", "queue", "url", "timeout_ms", "concurrency", "format")
    await add("quotas", "pattern", "limits")
    for each in found["topics"]:
        await add(f"topics/{each['topic']}/subscriptions")
    return found


@pytest.mark.extended
async def test_export_applied_to_an_empty_cluster_gives_the_same_configuration(operator, monkeypatch):
    loop = asyncio.get_running_loop()

    async def play(steps):
        operator.node.client.store = at_level(MemoryStore())
        for make, name, number, text in steps:
            fifo = name.endswith(".fifo")
            headers = {"If-None-Match": "*"} | ({"Trimaran-Owner": "program"} if number % 2 else {})
            await operator.node.http.put(f"/v1/queues/{name}", json={"fifo": fifo}, headers=headers)
            await make(operator, name, fifo, number, text)
        before, file = await configuration(operator), await operator.export()
        operator.node.client.store = at_level(MemoryStore())
        for variable in re.findall(r"PUSH_\w+_URL\w*", file):
            monkeypatch.setenv(variable, operator.endpoint.url)
        await operator.apply(file)
        assert await configuration(operator) == before

    @settings(max_examples=10, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.lists(STEPS, min_size=1, max_size=4))
    @example([(make, "b.fifo", 1, "ü") for make in MAKERS])
    def check(steps):
        asyncio.run_coroutine_threadsafe(play(steps), loop).result()

    await asyncio.to_thread(check)


async def test_export_without_programs_includes_the_resources_that_its_entries_need(operator):
    await Caller(operator.node, in_json=True)("CreateQueue", QueueName="a.fifo", Attributes={"FifoQueue": "true"})
    await operator.http("PUT", "queues/a.fifo/push", {"url": operator.endpoint.url})
    assert await operator.export("--without-programs") == await operator.export()
    assert "fifo = true" in operator.out
