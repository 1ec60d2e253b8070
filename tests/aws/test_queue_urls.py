"""GET requests at a queue's URL and elsewhere, compared with responses recorded from AWS."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from tests.api.fake_client import Gateway, gateway
from tests.aws.asking import Caller

HERE, JSON = "/123456789012/jobs", {"Accept": "application/json"}


@pytest.fixture
async def node() -> AsyncIterator[Gateway]:
    async with gateway() as opened:
        sqs = Caller(opened, in_json=True)
        await sqs("CreateQueue", QueueName="jobs", Attributes={"VisibilityTimeout": "0"})
        await sqs("SendMessage", QueueUrl="jobs", MessageBody="a")
        yield opened


async def told(node: Gateway, path: str, **headers: str) -> tuple[int, str, str]:
    signed = {"Authorization": "AWS4-HMAC-SHA256 whatever"}  # accepted while there are no access keys
    async with node.http.get(path, headers=signed | headers) as answer:
        return answer.status, answer.content_type, await answer.text()


@pytest.mark.parametrize("action", ["CreateQueue&QueueName=b", "ListQueues"])
async def test_what_is_about_no_queue_is_not_done_at_the_url_of_one(node: Gateway, action: str) -> None:
    status, _, said = await told(node, f"{HERE}?Action={action}")
    assert status == 400
    assert "<Code>InvalidAction</Code>" in said
    assert f"<Message>The action {action.partition('&')[0]} is not valid for this endpoint.</Message>" in said
    assert (await told(node, f"/?Action={action}"))[0] == 200


@pytest.mark.parametrize("headers", [{}, JSON])
async def test_a_queues_url_alone_asks_for_nothing_known(node: Gateway, headers: dict[str, str]) -> None:
    assert await told(node, HERE, **headers) == (404, "text/xml", "<UnknownOperationException/>")


@pytest.mark.parametrize(
    ("asked", "result"),
    [
        ("/?Action=ListQueues", {"queueUrls": ["{base}/000000000000/jobs"], "NextToken": None}),
        (
            f"{HERE}?Action=GetQueueAttributes&AttributeName.1=DelaySeconds",
            {"Attributes": [{"Name": "DelaySeconds", "Value": "0"}]},
        ),
        ("/?Action=CreateTopic&Version=2010-03-31&Name=a", {"TopicArn": "arn:aws:sns:us-east-1:000000000000:a"}),
        (f"{HERE}?Action=PurgeQueue", None),
    ],
)
async def test_who_wants_json_gets_it(node: Gateway, asked: str, result: dict[str, Any] | None) -> None:
    status, kind, said = await told(node, asked, **JSON)
    assert (status, kind) == (200, "application/json")
    ((name, found),) = msgspec.json.decode(said.replace(f"http://127.0.0.1:{node.port}", "{base}")).items()
    action = name.removesuffix("Response")
    assert f"Action={action}" in asked
    assert len(found["ResponseMetadata"]["RequestId"]) == 36
    assert found.get(f"{action}Result") == result


async def test_messages_and_refusals_are_told_in_json_as_well(node: Gateway) -> None:
    said = (await told(node, f"{HERE}?Action=ReceiveMessage", **JSON))[2]
    (message,) = msgspec.json.decode(said)["ReceiveMessageResponse"]["ReceiveMessageResult"]["messages"]
    assert message["Body"] == "a"
    status, kind, said = await told(node, "/?Action=Nope", **JSON)
    error = {"Code": "InvalidAction", "Message": "The action Nope is not valid for this endpoint.", "Type": "Sender"}
    assert (status, kind, msgspec.json.decode(said)["Error"]) == (400, "application/json", error)


@pytest.mark.parametrize(("version", "has_detail"), [("2012-11-05", True), ("2010-03-31", False)])
async def test_errors_of_sqs_alone_have_a_detail(node: Gateway, version: str, has_detail: bool) -> None:
    assert ("<Detail/>" in (await told(node, f"/?Action=Nope&Version={version}"))[2]) == has_detail
