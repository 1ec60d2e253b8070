"""A new user's programs work with three real nodes, and go on after the leader is killed."""

import boto3
import pytest
from botocore.config import Config

from tests.processes.nodes import LONG_TIMEOUTS, Cluster

pytestmark = pytest.mark.processes


def sqs(node):
    keys = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy"}
    config = Config(retries={"total_max_attempts": 1}, proxies={})
    return boto3.client("sqs", "us-east-1", endpoint_url=node.url, config=config, **keys)


async def test_simple_api_and_boto3_keep_their_messages_when_the_leader_is_killed(tmp_path):
    async with Cluster(tmp_path, extra=LONG_TIMEOUTS) as cluster:
        leader = await cluster.leader()
        first, second = (name for name in cluster.nodes if name != leader)
        producer, consumer = sqs(cluster.nodes[first]), sqs(cluster.nodes[second])
        url = producer.create_queue(QueueName="orders")["QueueUrl"]
        await cluster.ok(leader, "POST", "/send_message", {"message": "before"})
        producer.send_message(QueueUrl=url, MessageBody="before")

        cluster.nodes[leader].kill()
        await cluster.ok(first, "POST", "/send_message", {"message": "after"})
        producer.send_message(QueueUrl=url, MessageBody="after")

        listed = await cluster.ok(second, "GET", "/messages")
        assert [message["content"] for message in listed["messages"]] == ["before", "after"]
        for body in ("before", "after"):
            assert (await cluster.ok(second, "GET", "/receive_message"))["content"] == body
            (message,) = consumer.receive_message(QueueUrl=url)["Messages"]
            assert message["Body"] == body
            consumer.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
        assert await cluster.counts(first, "orders") == {"ready": 0, "leased": 0, "delayed": 0}
