"""SQS and SNS while an upgrade is unfinished, and across the raise of the level."""

from __future__ import annotations

import json

import msgspec
import pytest

from tests.api.fake_client import START_MS, FakeClient, gateway
from tests.aws.callers import NEWS, Aws, Caller, send
from trimaran.api.gateway import context
from trimaran.api.gateway.message_ids import SWITCH_DELAY_MS
from trimaran.cluster.client.reply import Reply
from trimaran.storage import keys, records
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import read_level
from trimaran.storage.operations.aws import GetAwsState
from trimaran.storage.operations.command import level_of
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.refusals import UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.queries.aws import aws_state


class UpgradingClient(FakeClient):
    """Starts at level 7, and refuses requests above the cluster's level as a leader does."""

    def __init__(self):
        super().__init__()
        self.store = MemoryStore()
        self.refused = []

    async def submit(self, operation, block=b"", *, timeout_ms):
        if level_of(operation.with_inner(operation.inner.without_optional_values())) > read_level(self.store):
            self.refused.append(operation)
            return Reply(Refused(UPGRADE_NOT_FINISHED, level_of(operation)), memoryview(b""))
        return await super().submit(operation, block, timeout_ms=timeout_ms)


@pytest.fixture
async def aws():
    async with gateway(UpgradingClient()) as node:
        both = Aws(Caller(node, in_json=False, service="sns"), Caller(node, in_json=True))
        await both.sqs("CreateQueue", QueueName="jobs")
        await both.sns("CreateTopic", Name="news")
        yield both


@pytest.mark.slow
async def test_fifo_publish_falls_back_and_still_deduplicates_at_level_7(aws):
    await aws.sns("CreateTopic", Name="a.fifo", Attributes={"FifoTopic": "true"})
    await aws.subscribe("jobs", "a.fifo")
    sent = [
        await aws.publish(text, "a.fifo", MessageGroupId="g", MessageDeduplicationId=text, headers=headers)
        for text, headers in (("a", {}), ("a", {}), ("b", {"amz-sdk-invocation-id": "1"}))
    ]
    assert len(aws.sns.gateway.client.refused) == 4, "three publishes, and the query for the number format"
    documents = [json.loads(body) for body in await aws.bodies()]
    assert [(each["MessageId"], each["SequenceNumber"]) for each in documents] == [
        (each["MessageId"], each["SequenceNumber"]) for each in (sent[0], sent[2])
    ]


async def test_fifo_publish_counts_once_against_a_request_quota_at_level_7(aws):
    await aws.sns("CreateTopic", Name="a.fifo", Attributes={"FifoTopic": "true"})
    assert (await aws.sns.gateway.http.put("/v1/quotas/a.fifo", json={"requests_per_s": 1})).status == 201
    assert "MessageId" in await aws.publish("a", "a.fifo", MessageGroupId="g", MessageDeduplicationId="a")


async def test_permissions_fall_back_to_unconditional_edits_at_level_7(aws):
    for label in "ab":
        await aws.sns("AddPermission", TopicArn=NEWS, Label=label, AWSAccountId=["1" * 12], ActionName=["Publish"])
    await aws.sns("RemovePermission", TopicArn=NEWS, Label="a")
    policy = json.loads((await aws.sns("GetTopicAttributes", TopicArn=NEWS))["Attributes"]["Policy"])
    assert [each["Sid"] for each in policy["Statement"]] == ["__default_statement_ID", "b"]
    assert len(aws.sns.gateway.client.refused) == 3


async def test_message_ids_survive_the_upgrade_and_switch_format_after_a_delay(aws, monkeypatch):
    monkeypatch.setattr(context, "RECHECK_S", 0)
    client = aws.sqs.gateway.client
    ids = [(await send(aws.sqs))["MessageId"]]
    assert ids == ["018bcfe5-6800-4d13-8000-000000000001"], "the id that release 0.1.0 gives this message"
    client._apply(RaiseLevel(8))
    for step_ms in (SWITCH_DELAY_MS - 1, 1):
        client.pass_time(step_ms)
        ids.append((await send(aws.sqs))["MessageId"])
    assert [each.endswith(f"-8000-{number:012x}") for number, each in enumerate(ids, 1)] == [True, True, False]
    assert [message["MessageId"] for message in await aws.receive()] == ids


async def test_message_id_format_is_not_queried_for_every_request(aws, monkeypatch):
    monkeypatch.setattr(context, "RECHECK_S", 3600)
    for _ in range(3):
        await send(aws.sqs)
    assert aws.sqs.gateway.client.refused == [GetAwsState()]


def test_upgrade_time_is_zero_in_a_new_cluster_and_the_adoption_time_after_a_migration():
    client = UpgradingClient()
    client._apply(RaiseLevel(8))
    assert aws_state(client.store).upgraded_ms == 0
    client.store.begin()
    client.store.put(keys.MIGRATION_KEY, records.encode(records.Migration(5, adopted_ms=START_MS)))
    client.store.commit()
    assert aws_state(client.store).upgraded_ms == START_MS


async def test_sequence_numbers_survive_the_upgrade_and_keep_increasing(aws, monkeypatch):
    client = aws.sqs.gateway.client
    status = client.status()
    monkeypatch.setattr(client, "status", lambda: msgspec.structs.replace(status, level=read_level(client.store)))
    client._apply(RaiseLevel(8))
    await aws.sns("CreateTopic", Name="a.fifo", Attributes={"FifoTopic": "true"})
    await aws.sqs("CreateQueue", QueueName="q.fifo", Attributes={"FifoQueue": "true", "DelaySeconds": "9"})
    await aws.sqs("SetQueueAttributes", QueueUrl="q.fifo", Attributes={"DelaySeconds": "0"})
    await aws.subscribe("q.fifo", "a.fifo")

    async def publish(text):
        return (await aws.publish(text, "a.fifo", MessageGroupId="g", MessageDeduplicationId=text))["SequenceNumber"]

    numbers = [await publish("a")]
    client._apply(RaiseLevel(9))
    for text, step_ms in (("b", SWITCH_DELAY_MS - 1), ("c", 1)):
        client.pass_time(step_ms)
        numbers.append(await publish(text))
    assert numbers == ["00000000000000000001", "00000000000000000002", "10000000000000000003"]
    assert await publish("b") == numbers[1]
    received = await aws.receive("q.fifo")
    assert [json.loads(each["Body"])["SequenceNumber"] for each in received] == numbers
    assert [each["Attributes"]["SequenceNumber"] for each in received] == [*numbers[:2], "18000000000000000003"]
