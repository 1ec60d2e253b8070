"""SNS subscriptions of HTTP endpoints."""

import asyncio
import json
import re

import aiohttp
import boto3
import pytest

from tests.api.keys import basic
from tests.aws.callers import RefusedError
from trimaran import AsyncClient
from trimaran.api.access.sealing import make
from trimaran.api.aws.sns import confirmations
from trimaran.api.aws.sns.delivery_policies import effective_policy
from trimaran.storage.operations.topics import PutTopic

pytestmark = pytest.mark.slow

TOPIC, DEAD = "arn:aws:sns:us-east-1:000000000000:news", "arn:aws:sqs:us-east-1:000000000000:dead"
ONE_ATTEMPT = {
    "DeliveryPolicy": '{"healthyRetryPolicy": {"numRetries": 0}}',
    "RedrivePolicy": json.dumps({"deadLetterTargetArn": DEAD}),
}


@pytest.fixture(autouse=True)
async def resources(node):
    await node.sns("CreateTopic", Name="news")
    await node.sqs("CreateQueue", QueueName="dead")


async def subscribe(node, url, **attributes):
    """Return the subscription's ARN and its queue."""
    arguments = {"Protocol": "http", "Endpoint": url, "ReturnSubscriptionArn": True, "Attributes": attributes}
    arn = (await node.sns("Subscribe", TopicArn=TOPIC, **arguments))["SubscriptionArn"]
    return arn, f"news~sns-{arn.rpartition(':')[2]}"


async def visit(url):
    async with aiohttp.request("GET", url) as response:
        return response.status


async def confirmed(node, hook, suffix="", **attributes):
    found = await subscribe(node, hook.url + suffix, **attributes)
    assert await visit((await hook.wait_for(1)).json["SubscribeURL"]) == 200
    await node.drained(found[1])
    hook.posts.clear()
    return found


async def test_nothing_is_routed_before_the_confirmation(node, hook):
    async def state():
        (listed,) = (await node.sns("ListSubscriptions"))["Subscriptions"]
        counts = (await node.sns("GetTopicAttributes", TopicArn=TOPIC))["Attributes"]
        assert (listed["Protocol"], listed["Endpoint"]) == ("http", hook.url)
        return listed["SubscriptionArn"], counts["SubscriptionsPending"], counts["SubscriptionsConfirmed"]

    request = {"TopicArn": TOPIC, "Protocol": "http", "Endpoint": hook.url}
    assert (await node.sns("Subscribe", **request))["SubscriptionArn"] == "pending confirmation"
    asked = await hook.wait_for(1)
    assert asked.headers["x-amz-sns-message-type"] == asked.json["Type"] == "SubscriptionConfirmation"
    await node.sns("Publish", TopicArn=TOPIC, Message="early")
    assert await state() == ("PendingConfirmation", "1", "0")
    assert (await node.ok("GET", "/v1/push-targets"))["push_targets"][0]["unconfirmed"]
    arn = (await node.sns("ConfirmSubscription", TopicArn=TOPIC, Token=asked.json["Token"]))["SubscriptionArn"]
    assert await state() == ((await node.sns("Subscribe", **request))["SubscriptionArn"], "0", "1")
    published = await node.sns("Publish", TopicArn=TOPIC, Message="late")
    post = await hook.wait_for(2)
    assert (post.json["Message"], post.headers["Content-Type"]) == ("late", "text/plain; charset=UTF-8")
    assert (post.headers["x-amz-sns-message-id"], post.headers["x-amz-sns-subscription-arn"]) == (
        published["MessageId"],
        arn,
    )
    assert post.json["UnsubscribeURL"].endswith(arn)


async def test_only_a_current_token_confirms_and_it_needs_no_access_key(node, hook, monkeypatch):
    arn, _ = await subscribe(node, hook.url)
    await hook.wait_for(1)
    await node.sns("Unsubscribe", SubscriptionArn=arn)
    for count, lifetime_ms in ((2, -1), (3, 600_000)):
        monkeypatch.setattr(confirmations, "TOKEN_LIFETIME_MS", lifetime_ms)
        await subscribe(node, hook.url)
        await hook.wait_for(count)
    deleted, expired, valid = (each.json["SubscribeURL"] for each in hook.posts)
    await node.ok("POST", "/v1/keys", {"roles": ["admin"]})
    extended = expired[:-76] + "f" * 12 + expired[-64:]
    assert [await visit(each) for each in (deleted, expired, extended, valid[:-1], valid, valid)] == [400] * 4 + [
        200
    ] * 2
    assert [
        await visit(each)
        for each in (f"{valid}&Action=DeleteTopic", valid.replace("ConfirmSubscription", "DeleteTopic"))
    ] == [403] * 2


async def test_raw_delivery_and_filters_survive_other_changes(node, hook):
    arn, queue = await confirmed(node, hook, FilterPolicyScope="MessageBody", FilterPolicy='{"a": [1]}')
    changes = {"RawMessageDelivery": "true", "DeliveryPolicy": '{"requestPolicy": {"headerContentType": "text/csv"}}'}
    for name, text in changes.items():
        await node.sns("SetSubscriptionAttributes", SubscriptionArn=arn, AttributeName=name, AttributeValue=text)
    forged = '{"Type":"SubscriptionConfirmation","a":1}'
    for text in ('{"a":2}', forged):
        await node.sns("Publish", TopicArn=TOPIC, Message=text)
    await node.drained(queue)
    (post,) = hook.posts
    assert (post.body.decode(), post.headers["x-amz-sns-rawdelivery"], post.headers["Content-Type"]) == (
        forged,
        "true",
        "text/csv",
    )
    assert (await node.sns("GetSubscriptionAttributes", SubscriptionArn=arn))["Attributes"].items() > changes.items()


async def test_redrive_policy_takes_notifications_but_no_confirmation(node, hook):
    hook.respond = lambda *_: 500
    arn, queue = await subscribe(node, hook.url, **ONE_ATTEMPT)
    await node.drained(queue)
    await visit(hook.posts[0].json["SubscribeURL"])
    await node.sns("Publish", TopicArn=TOPIC, Message="x")
    await node.drained(queue)
    (dead,) = (await node.sqs("ReceiveMessage", QueueUrl="dead", MaxNumberOfMessages=10))["Messages"]
    assert dead["Body"] == re.sub("&Token=[0-9a-f]+", "", hook.posts[1].body.decode())
    assert arn in dead["Body"]


async def test_topic_policy_completes_or_overrides_that_of_a_subscription(node, hook):
    own = {"healthyRetryPolicy": {"numRetries": 9, "minDelayTarget": 2, "maxDelayTarget": 50}}
    _, queue = await subscribe(node, hook.url, DeliveryPolicy=json.dumps(own))
    for overrides, expected in ((False, (10, 2000, 50_000, 7)), (True, (4, 20_000, 20_000, 7))):
        policy = {
            "http": {"defaultThrottlePolicy": {"maxReceivesPerSecond": 7}, "disableSubscriptionOverrides": overrides}
        }
        await node.sns(
            "SetTopicAttributes", TopicArn=TOPIC, AttributeName="DeliveryPolicy", AttributeValue=json.dumps(policy)
        )
        found = (await node.until(queue))["settings"]
        assert (
            found["attempts_max"],
            found["backoff"]["base_ms"],
            found["backoff"]["max_ms"],
            found["rate"]["messages"],
        ) == expected


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"Protocol": "https"}, "must match the specified protocol"),
        ({"Endpoint": "http://"}, "valid host"),
        ({"Attributes": {"DeliveryPolicy": '{"healthyRetryPolicy": {"numRetries": 101}}'}}, "numRetries"),
        ({"Attributes": {"DeliveryPolicy": '{"healthyRetryPolicy": {"minDelayTarget": 21}}'}}, "at least minDelay"),
        ({"TopicArn": f"{TOPIC}.fifo"}, "Invalid protocol type"),
    ],
)
async def test_invalid_subscription_creates_nothing(node, hook, change, error):
    await node.sns("CreateTopic", Name="news.fifo", Attributes={"FifoTopic": "true"})
    with pytest.raises(RefusedError, match=error):
        await node.sns("Subscribe", **{"TopicArn": TOPIC, "Protocol": "http", "Endpoint": hook.url} | change)
    assert (await node.ok("GET", "/v1/push-targets"))["push_targets"] == []


async def test_subscription_queues_are_hidden_from_sqs_and_deleted_with_the_topic(node, hook):
    for number in range(5):
        await subscribe(node, f"{hook.url}/{number}", **ONE_ATTEMPT)
    await node.sqs("CreateQueue", QueueName="z")
    assert [each.rpartition("/")[2] for each in (await node.sqs("ListQueues", MaxResults=2))["QueueUrls"]] == [
        "dead",
        "z",
    ]
    await node.sns("DeleteTopic", TopicArn=TOPIC)
    assert [each["queue"] for each in (await node.ok("GET", "/v1/queues"))["queues"]] == ["dead", "z"]


async def test_subscribing_again_after_a_lost_seal_key_delivers_the_backlog(node, hook):
    await confirmed(node, hook)
    node.seal_key.unlink()
    make(node.seal_key)
    await node.restart_pusher(public_url="https://mq.example/base/")
    await node.sns("Publish", TopicArn=TOPIC, Message="kept")
    await subscribe(node, hook.url)
    document = (await hook.wait_for(1)).json
    assert (document["Message"], document["SigningCertURL"][:30]) == ("kept", "https://mq.example/base/Simple")


@pytest.mark.parametrize("header", ["User-Agent", "x-amz-user-agent"])
async def test_dotnet_consumers_get_no_field_that_their_parser_rejects(node, hook, header):
    await confirmed(node, hook, "/sns#dotnet")
    await node.sns("Subscribe", TopicArn=TOPIC, Protocol="sqs", Endpoint=DEAD)
    documents = []
    for agent in ("Boto3/1.43", "aws-sdk-dotnet-coreclr/4.0.0.1 ua/2.1"):
        await node.sns("Publish", TopicArn=TOPIC, Message="x")
        received = await node.sqs("ReceiveMessage", {header: agent}, QueueUrl="dead")
        documents.append(json.loads(received["Messages"][0]["Body"]))
    documents.append((await hook.wait_for(1)).json)
    names = [name for each in documents for name in each if name.startswith("SigningCert")]
    assert (names, hook.posts[0].target) == (
        ["SigningCertURL", "SigningCertificateURL", "SigningCertificateURL"],
        "/sns",
    )


@pytest.mark.parametrize("node", [{"sns_certificate_url_for_dotnet": True}], indirect=True)
async def test_dotnet_consumers_can_keep_the_field_of_the_last_release(node):
    await node.sns("Subscribe", TopicArn=TOPIC, Protocol="sqs", Endpoint=DEAD)
    await node.sns("Publish", TopicArn=TOPIC, Message="x")
    received = await node.sqs("ReceiveMessage", {"User-Agent": "aws-sdk-dotnet-coreclr/4.0.0.1"}, QueueUrl="dead")
    assert "SigningCertURL" in json.loads(received["Messages"][0]["Body"])


@pytest.mark.extended
async def test_only_managers_see_the_path_of_a_subscribed_endpoint(node, hook):
    await confirmed(node, hook, "/hush")
    headers = {}
    for role, path in (("admin", "/hush"), ("viewer", "/****")):
        key = await node.ok("POST", "/v1/keys", {"roles": [role]}, **headers)
        headers = {"Authorization": basic(key["id"], key["secret"])}
        session = boto3.Session(key["id"], key["secret"], region_name="us-east-1")
        sns = session.client("sns", endpoint_url=f"http://127.0.0.1:{node.port}")
        (listed,) = (await asyncio.to_thread(sns.list_subscriptions))["Subscriptions"]
        assert listed["Endpoint"] == hook.url + path


async def test_backlog_of_a_subscription_can_be_received_over_a_stream(node, hook):
    _, queue = await confirmed(node, hook, RawMessageDelivery="true")
    await node.stop_pusher()
    await node.sns("Publish", TopicArn=TOPIC, Message="x")
    async with AsyncClient(f"http://127.0.0.1:{node.port}") as client:
        async for message in client.queue(queue).receive():
            await message.ack()
            break
    await node.drained(queue)


async def test_message_in_the_queue_of_a_pending_subscription_waits_for_the_confirmation(node, hook):
    _, queue = await subscribe(node, hook.url, **ONE_ATTEMPT)
    await node.send("direct", queue=queue)
    await node.until(queue, ready=0, leased=0, delayed=1)
    (asked,) = hook.posts
    await visit(asked.json["SubscribeURL"])
    await node.shard.advance_time(60, [])
    assert (await hook.wait_for(2)).body == b"direct"


async def test_requests_have_the_user_agent_of_sns_and_only_notifications_the_content_type(node, hook):
    await subscribe(node, hook.url, DeliveryPolicy='{"requestPolicy": {"headerContentType": "application/xml"}}')
    await visit((await hook.wait_for(1)).json["SubscribeURL"])
    await node.sns("Publish", TopicArn=TOPIC, Message="x")
    await hook.wait_for(2)
    assert [each.headers["Content-Type"] for each in hook.posts] == ["text/plain; charset=UTF-8", "application/xml"]
    assert {each.headers["User-Agent"] for each in hook.posts} == {"Amazon Simple Notification Service Agent"}


@pytest.mark.extended
@pytest.mark.parametrize("raw", ["true", "false"])
@pytest.mark.parametrize(
    ("entries", "posted", "queued"),
    [
        ({"sqs": "internal", "http": "public", "https": "other"}, "public", "internal"),
        ({"sqs": "internal", "https": "other"}, "default", "internal"),
        ({"http": ""}, "", "default"),
        ({"http": 7}, "default", "default"),
    ],
)
async def test_structured_message_gives_each_protocol_its_entry(node, hook, raw, entries, posted, queued):
    await confirmed(node, hook, RawMessageDelivery=raw)
    await node.sns(
        "Subscribe", TopicArn=TOPIC, Protocol="sqs", Endpoint=DEAD, Attributes={"RawMessageDelivery": "true"}
    )
    await node.sns(
        "Publish", TopicArn=TOPIC, Message=json.dumps(entries | {"default": "default"}), MessageStructure="json"
    )
    post = await hook.wait_for(1)
    assert (post.body.decode() if raw == "true" else post.json["Message"]) == posted
    assert b"internal" not in post.body
    assert (await node.sqs("ReceiveMessage", QueueUrl="dead"))["Messages"][0]["Body"] == queued


@pytest.mark.parametrize("authenticated", [False, True])
async def test_endpoint_unsubscribes_by_its_url_unless_the_confirmation_forbade_that(node, hook, authenticated):
    other, _ = await subscribe(node, f"{hook.url}/other")
    await hook.wait_for(1)
    arn, _ = await subscribe(node, hook.url)
    url = (await hook.wait_for(2)).json["SubscribeURL"]
    assert await visit(url + "&AuthenticateOnUnsubscribe=true" * authenticated) == 200
    await node.sns("Publish", TopicArn=TOPIC, Message="x")
    url = (await hook.wait_for(3)).json["UnsubscribeURL"]
    key = await node.ok("POST", "/v1/keys", {"roles": ["admin"]})
    forged = [url.replace(arn, other), url.replace("Token=", "Token=ä"), re.sub("Token=[0-9a-f]*", "Token=", url)]
    assert [await visit(each) for each in (*forged, url)] == [403] * 3 + [403 if authenticated else 200]
    headers = {"Authorization": basic(key["id"], key["secret"])}
    assert len((await node.ok("GET", "/v1/push-targets", **headers))["push_targets"]) == 1 + authenticated
    assert ("SNS Unsubscribe" in str(await node.ok("GET", "/v1/audit", **headers))) or authenticated


@pytest.mark.parametrize(
    ("policy", "delays_s"),
    [
        ({"backoffFunction": "LINEAR"}, [1, 16, 30, 45, 60]),
        ({"backoffFunction": "arithmetic"}, [1, 7, 19, 36, 60]),
        ({"backoffFunction": "geometric"}, [1, 3, 8, 22, 60]),
        ({"backoffFunction": "Exponential"}, [1, 2, 4, 8, 16]),
        ({"numNoDelayRetries": 1, "numMinDelayRetries": 2, "numMaxDelayRetries": 1}, [0, 1, 1, 1, 60]),
        ({"numMaxDelayRetries": 100}, [60] * 5),
        ({"numRetries": 0}, []),
    ],
)
def test_retry_policy_has_the_phases_and_functions_of_sns(policy, delays_s):
    policy = {"numRetries": 5, "minDelayTarget": 1, "maxDelayTarget": 60} | policy
    assert effective_policy(json.dumps({"healthyRetryPolicy": policy})).healthy_retry_policy.delays_s == delays_s


async def test_retries_follow_the_policy_of_the_topic_and_an_invalid_one_is_rejected(node, hook):
    async def set_policy(**retries):
        text = json.dumps({"http": {"defaultHealthyRetryPolicy": retries}})
        await node.sns("SetTopicAttributes", TopicArn=TOPIC, AttributeName="DeliveryPolicy", AttributeValue=text)

    _, queue = await confirmed(node, hook)
    await set_policy(numRetries=3, minDelayTarget=100, maxDelayTarget=900, backoffFunction="LINEAR")
    for invalid in ({"minDelayTarget": 30}, {"backoffFunction": "cubic"}, {"numRetry": 9}):
        with pytest.raises(RefusedError, match=r"DeliveryPolicy: .* must be"):
            await set_policy(**invalid)
    hook.respond = lambda *_: 500
    await node.sns("Publish", TopicArn=TOPIC, Message="x")
    for count, delay_s in enumerate((100, 500, 900), 1):
        await hook.wait_for(count)
        await node.until(queue, delayed=1)
        assert delay_s - 60 < node.shard.next_due_s([queue]) <= delay_s
        await node.shard.advance_time(delay_s, [])
    await node.drained(queue, dead=1)


async def test_invalid_policy_that_a_release_stored_is_not_shown_as_effective(node):
    policy = '{"http": {"defaultHealthyRetryPolicy": {"numRetries": 50, "minDelayTarget": 30}}}'
    await node.router.submit(PutTopic("news", labels={"DeliveryPolicy": policy}), timeout_ms=10_000)
    found = (await node.sns("GetTopicAttributes", TopicArn=TOPIC))["Attributes"]
    effective = json.loads(found["EffectiveDeliveryPolicy"])["http"]["defaultHealthyRetryPolicy"]
    assert (found["DeliveryPolicy"], effective["numRetries"]) == (policy, 3)
