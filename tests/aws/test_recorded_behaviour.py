"""Details of AWS that its API reference omits or mentions only in passing, checked with boto3."""

import asyncio
import json
from functools import partial

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.aws.callers import ARN, NEWS, QUEUE

pytestmark = pytest.mark.slow

FIFO = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
UNTYPED = {"Message": "a", "MessageAttributes": {"Size": {"StringValue": "L"}}}


def caller(aws, service):
    client = boto3.client(
        service,
        endpoint_url=f"http://127.0.0.1:{aws.sqs.gateway.port}",
        region_name="us-east-1",
        aws_access_key_id="any",
        aws_secret_access_key="any",
        config=Config(parameter_validation=False),
    )
    yield lambda method, **arguments: asyncio.to_thread(getattr(client, method), **arguments)
    client.close()


@pytest.fixture
def sqs(aws):
    yield from caller(aws, "sqs")


@pytest.fixture
def sns(aws):
    yield from caller(aws, "sns")


async def test_default_reuse_period_is_listed_only_with_a_kms_key(sqs):
    name = "KmsDataKeyReusePeriodSeconds"
    for key, period, listed in (("k", "900", "900"), ("k", "300", "300"), ("", "300", None)):
        await sqs("set_queue_attributes", QueueUrl="jobs", Attributes={"KmsMasterKeyId": key, name: period})
        found = await sqs("get_queue_attributes", QueueUrl="jobs", AttributeNames=["All"])
        assert found["Attributes"].get(name) == listed
        await sqs("create_queue", QueueName="jobs", Attributes={name: period})


async def test_throughput_scope_is_listed_only_after_it_was_set(sns):
    name, arn = "FifoThroughputScope", ARN + "a.fifo"
    await sns("create_topic", Name="a.fifo", Attributes={"FifoTopic": "true"})
    assert name not in (await sns("get_topic_attributes", TopicArn=arn))["Attributes"]
    await sns("create_topic", Name="a.fifo", Attributes={"FifoTopic": "true", name: "Topic"})
    await sns("set_topic_attributes", TopicArn=arn, AttributeName=name, AttributeValue="Topic")
    assert (await sns("get_topic_attributes", TopicArn=arn))["Attributes"][name] == "Topic"


async def test_attribute_names_may_have_non_ascii_letters(sqs):
    value, send = {"DataType": "String", "StringValue": "L"}, partial(sqs, "send_message", QueueUrl="jobs")
    attributes = {"größe": value, "ä" * 128: value}
    await send(MessageBody="a", MessageAttributes=attributes)
    (message,) = (await sqs("receive_message", QueueUrl="jobs", MessageAttributeNames=list(attributes)))["Messages"]
    assert message["MessageAttributes"] == attributes
    for name in ("§", "ä" * 129):
        with pytest.raises(ClientError, match="InvalidParameterValue"):
            await send(MessageBody="a", MessageAttributes={name: value})


@pytest.mark.parametrize(("queue", "attributes", "bodies"), [("q.fifo", FIFO, ["a"]), ("q", {}, [])])
async def test_changed_delay_applies_to_waiting_messages_only_in_a_fifo_queue(aws, sqs, queue, attributes, bodies):
    await sqs("create_queue", QueueName=queue, Attributes=attributes | {"DelaySeconds": "900"})
    await sqs("send_message", QueueUrl=queue, MessageBody="a", MessageGroupId="g")
    await sqs("set_queue_attributes", QueueUrl=queue, Attributes={"DelaySeconds": "0"})
    aws.sqs.gateway.client.pass_time(1)
    assert await aws.bodies(queue) == bodies


async def test_unsubscribe_url_of_a_dead_letter_names_its_subscription(aws, sns):
    arn = await aws.subscribe("missing", RedrivePolicy=json.dumps({"deadLetterTargetArn": QUEUE + "jobs"}))
    await sns("publish", TopicArn=NEWS, Message="a")
    (body,) = await aws.bodies()
    assert json.loads(body)["UnsubscribeURL"].endswith(f"SubscriptionArn={arn}")


async def test_sns_errors_have_the_recorded_codes_and_texts(sns):
    no_default = [{"Id": "1", "Message": "{}", "MessageStructure": "json"}]
    for method, arguments, error in (
        ("publish", {"TopicArn": "", "Message": "a"}, "TopicArn Reason: An ARN must have at least 6 elements, not 1"),
        ("publish", {"TopicArn": NEWS, **UNTYPED}, "ValidationError.*'messageAttributes.Size.member.dataType'"),
        (
            "publish_batch",
            {"TopicArn": NEWS, "PublishBatchRequestEntries": [{"Id": "a", **UNTYPED}]},
            "'publishBatchRequestEntries.1.member.messageAttributes.Size.member.dataType'",
        ),
        ("publish_batch", {"TopicArn": ARN + "a.fifo", "PublishBatchRequestEntries": no_default}, "No default entry"),
        ("get_subscription_attributes", {"SubscriptionArn": ARN + "none:none"}, "Subscription does not exist"),
        ("unsubscribe", {}, "InvalidParameter.*SubscriptionArn Reason: no value for required parameter"),
    ):
        with pytest.raises(ClientError, match=error):
            await sns(method, **arguments)


async def test_cancelling_a_move_task_of_a_missing_queue_names_the_source(sqs):
    policy = json.dumps({"deadLetterTargetArn": QUEUE + "jobs", "maxReceiveCount": 1})
    await sqs("create_queue", QueueName="q", Attributes={"RedrivePolicy": policy})
    task = await sqs("start_message_move_task", SourceArn=QUEUE + "jobs")
    await sqs("delete_queue", QueueUrl="jobs")
    with pytest.raises(ClientError, match="for the SourceArn parameter doesn't exist"):
        await sqs("cancel_message_move_task", TaskHandle=task["TaskHandle"])


async def test_empty_xml_result_is_one_element(aws):
    response = await aws.sqs.gateway.http.post("/", data={"Action": "ReceiveMessage", "QueueUrl": "jobs"})
    assert "<ReceiveMessageResult/>" in await response.text()
