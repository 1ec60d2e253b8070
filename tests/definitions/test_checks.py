"""A change has the same checks and effects from a file, the native API, SQS and SNS. `diff` needs no right to write."""

import json
import re

import pytest

from tests.api.keys import basic, make_granted_key, make_key
from tests.aws.callers import Caller
from trimaran.api.push.webhooks import new_secret
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings

pytestmark = pytest.mark.slow

URL = "http://any/123456789012/{}"


@pytest.mark.parametrize("action", ["SendMessage", "SendMessageBatch"])
async def test_fifo_queue_from_a_file_deduplicates_sqs_sends_for_five_minutes(operator, action):
    await operator.apply('[queues."a.fifo"]\nfifo = true')
    sqs, url = Caller(operator.node, in_json=True), URL.format("a.fifo")
    message = {"MessageBody": "x", "MessageGroupId": "g", "MessageDeduplicationId": "d"}
    for pause_ms, stored in ((0, 1), (299_000, 1), (1000, 2)):
        operator.node.client.pass_time(pause_ms)
        await sqs(
            action, QueueUrl=url, **(message if action == "SendMessage" else {"Entries": [{"Id": "1", **message}]})
        )
        assert (await operator.http("GET", "queues/a.fifo"))["ready"] == stored
    await sqs("SetQueueAttributes", QueueUrl=url, Attributes={"ContentBasedDeduplication": "true"})
    assert (await operator.http("GET", "queues/a.fifo"))["settings"]["dedup_window_ms"] == 300_000


async def test_delivery_policy_from_a_file_reaches_http_subscriptions(operator):
    await operator.apply("[topics.t]")
    sns = Caller(operator.node, in_json=False, service="sns")
    await sns(
        "Subscribe", TopicArn="arn:aws:sns:us-east-1:000000000000:t", Protocol="http", Endpoint=operator.endpoint.url
    )
    policy = json.dumps(
        {"http": {"defaultHealthyRetryPolicy": {"minDelayTarget": 1, "maxDelayTarget": 5, "numRetries": 9}}}
    )
    for line, attempts in ((f"sns.DeliveryPolicy = '{policy}'", 10), ("", 4)):
        await operator.apply(f"[topics.t]\n{line}")
        assert (await operator.http("GET", "queues"))["queues"][0]["settings"]["attempts_max"] == attempts


@pytest.mark.parametrize(
    ("path", "body", "error"),
    [
        ("queues/a", {"sqs": {"VisibilityTimeout": "600"}}, "Set lease instead"),
        ("queues/a", {"sqs": {"Policy": "not json"}}, "Invalid value for the parameter Policy"),
        ("queues/a", {"sqs": {"QueueArn": "x"}}, "Unknown Attribute"),
        ("queues/a", {"sqs": {"SqsManagedSseEnabled": "False"}}, "another spelling"),
        ("queues/a", {"sqs": {"SqsManagedSseEnabled": "true", "KmsMasterKeyId": "k"}}, "one type"),
        ("queues/a", {"fifo": True, "sqs": {"FifoThroughputLimit": "perMessageGroupId"}}, "DeduplicationScope"),
        ("topics/t", {"labels": {"DeliveryPolicy": "["}}, "failed to parse"),
        ("topics/t", {"labels": {"DataProtectionPolicy": "{}"}}, "not supported"),
        ("topics/t", {"labels": {"FifoTopic": "true"}}, "Set fifo instead"),
        ("topics/t", {"labels": {"tag:a": "=" * (32 * 1024 - 4)}}, "32768 bytes in total"),
    ],
)
async def test_strict_check_refuses_the_attributes_that_a_put_refuses_or_warns_about(operator, path, body, error):
    checked = await operator.node.http.post(f"/v1/{path}/check?strict=true", json=body)
    put = await operator.node.http.put(f"/v1/{path}", json=body)
    assert checked.status >= 400
    is_refused = "sqs" in body or "bytes" in error or "not supported" in error
    assert put.status == (checked.status if is_refused else 201)
    assert error in await checked.text()
    assert error in await put.text()


async def test_unchecked_sqs_attributes_of_an_earlier_release_block_no_other_change(operator):
    await operator.node.client.submit(PutQueue("a", QueueSettings(sqs={"Policy": "not json"})), timeout_ms=1000)
    await operator.http("POST", "queues/a/pause")
    grant = {"Label": "l", "AWSAccountIds": ["1" * 12], "Actions": ["SendMessage"]}
    await Caller(operator.node, in_json=True)("AddPermission", QueueUrl=URL.format("a"), **grant)
    assert json.loads((await operator.http("GET", "queues/a"))["settings"]["sqs"]["Policy"])["Statement"]


async def test_attributes_that_sqs_stores_pass_the_checks_of_a_file(operator):
    sqs = Caller(operator.node, in_json=True)
    own = json.dumps({"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:a", "maxReceiveCount": 2})
    attributes = {"RedrivePolicy": own, "RedriveAllowPolicy": '{"redrivePermission":"allowAll"}', "KmsMasterKeyId": "k"}
    await sqs("CreateQueue", QueueName="a")
    await sqs("SetQueueAttributes", QueueUrl=URL.format("a"), Attributes=attributes)
    text = await operator.export("--all")
    await operator.http("DELETE", "queues/a")
    await operator.apply(text)
    assert await operator.export() == text


@pytest.mark.parametrize(
    ("before", "after", "error"),
    [
        ('queues.a.dead_letter_queue = "z"\n[queues.z]\n', "dead_letters_from = []", "add a to its dead_letters_from"),
        ('quotas."a*".queues = 2\n[queues.a]\n', "[queues.a1]\n[queues.a2]\n[queues.b]", "space for 1 of these 2"),
        (
            'schedules.s = { queue = "a", every = "1h", message.body = "ü" }\n[queues.a]\n',
            "body_bytes_max = 1",
            "exceeds",
        ),
        ("[quotas.a]\ntopics = 1\n", "queues = [1]\n[queues.a]", "int"),
        ("[queues.a]\n", 'sqs.Polcy = "{}"', "Unknown Attribute Polcy"),
        ("[queues.a]\n", 'messages_max = "10,000"', "write only digits"),
        ("[topics.t]\nfifo = true\n", 'dedup_scope = "queue"', "dedup_scope"),
        ("[topics.t]\nfifo = true\n", 'dedup_scope = "group"\nsns.FifoThroughputScope = "Topic"', "contradicts"),
    ],
)
async def test_diff_refuses_a_change_that_could_not_take_effect(operator, before, after, error):
    await operator.apply(before)
    assert error in await operator.diff(before + after, "--strict", code=2)


async def test_values_without_effect_are_applied_with_a_warning(operator):
    text = 'schedules.s = { queue = "z", every = "1h", message.body = "ü" }\n'
    text += 'queues.a.dead_letter_queue = "z"\n[queues.z]\n'
    await operator.apply(text)
    text += "dead_letters_from = []\nbody_bytes_max = 1\n"
    assert "Applied." in await operator.apply(text + """[topics.t]\nsns.DeliveryPolicy = '{"htp": {}}'""")
    assert re.findall(r"warning: .*toml:(\d)", operator.err) == ["1", "2", "7"]


@pytest.mark.extended
async def test_diff_refuses_a_rotation_while_too_many_secrets_sign(operator):
    text = f'[queues.a.push]\nurl = "{operator.endpoint.url}"\nsecret = "{{}}"'
    for _ in range(5):
        await operator.apply(text.format(new_secret()))
    assert "rotate-secret a --overlap 0" in await operator.diff(text.format(new_secret()), code=2)
    await operator.run("push", "rotate-secret", "a", "--overlap", "0")
    await operator.apply(text.format(new_secret()))


async def test_export_keeps_an_explicit_throughput_scope_and_all_digits_of_a_filter(operator):
    text = (
        '\n[queues.a]\nmessages_max = 10000\n\n[topics.t]\nfifo = true\nsns = { FifoThroughputScope = "Topic" }\n\n'
        '[topics.t.subscriptions.s]\nqueue = "a"\nfilter = \'{"a": [0.1234567890123456789]}\'\n'
    )
    await operator.apply(text.replace("10000", '"10_000"'))
    assert await operator.export() == text
    assert "1 to update" in await operator.diff(text.replace("89]", "88]"), code=5)


async def test_diff_warns_of_a_placeholder_and_of_a_fifo_name_without_order(operator):
    await operator.node.client.submit(PutQueue("a.fifo", QueueSettings()), timeout_ms=1000)
    text = '[queues."a.fifo"]\n'
    text += f'[queues."a.fifo".push]\nurl = "{operator.endpoint.url}"\nheaders.Authorization = "Bearer ${{TOKEN}}"'
    await operator.diff(text, code=5)
    assert '{ env = "NAME" }: queues."a.fifo".push' in operator.err
    assert 'expect order from the name: queues."a.fifo"' in operator.err


@pytest.mark.extended
@pytest.mark.parametrize("role", ["viewer", "monitor"])
async def test_diff_and_export_work_with_a_read_only_key_and_reveal_no_credential(operator, monkeypatch, role):
    text = (
        f'[queues.a.push]\nurl = "{operator.endpoint.url}"\nheaders.Authorization = "hush"\n'
        '[topics.t.subscriptions.s]\nqueue = "a"\n[quotas.a]\nqueues = 5\n'
        '[schedules.s]\nqueue = "a"\nevery = "1h"\nmessage.body = ""\n'
    )
    await operator.apply(text)
    await operator.send("a", 1)
    operator.node.client.pass_time(60_000)
    make_key(operator.node, "A" * 20, "secret", "admin")
    make_key(operator.node, "R" * 20, "secret", role)
    make_key(operator.node, "N" * 20, "secret", role, "other")
    monkeypatch.setenv("TRIMARAN_KEY", f"{'R' * 20}:secret")
    index = operator.node.client.store.last_index
    hidden = [
        "queues.a.push.headers.Authorization",
        "queues.a.push.url",
        "quotas.a",
        *["schedules", "schedules.s"] * (role == "monitor"),
    ]
    for guess in ("hush", "other"):
        assert (await operator.diff(text.replace("hush", guess).replace("/hook", f"/{guess}"), "--prune", "--json"))[
            "not_compared"
        ] == hidden
    assert "+ concurrency = 2" in await operator.diff(text.replace("headers", "concurrency = 2\nheaders"), code=5)
    assert "! drops up to 1 message" in await operator.diff(text + '[queues.a]\nretention = "1m"', code=5)
    assert "2 to create" in await operator.diff(text + '[queues.b.push]\nurl = { env = "UNSET_URL" }', code=5)
    assert "4 to delete" in await operator.diff(
        text[text.index("[quotas") :].replace('"a"', '"b"') + "[queues.b]", "--prune", code=5
    )
    narrow = {"Authorization": basic("N" * 20, "secret")}
    assert (
        await operator.node.http.post("/v1/queues/a/push/check?read_only=true", json={}, headers=narrow)
    ).status == 403
    assert "in milliseconds" in await operator.diff(text + '[queues.b]\nlease = "13h"', code=2)
    assert "lacks the role manager" in await operator.apply(text + "[queues.b]", code=2)
    exported = await operator.export()
    assert 'url = { env = "PUSH_A_URL" }' in exported
    assert "127.0.0.1" not in exported + await operator.run("push", "list")
    assert "No changes." in await operator.diff(exported, "--prune")
    assert operator.node.client.store.last_index == index


async def test_subscriber_applies_its_subscription_and_compares_no_schedule_that_it_cannot_read(operator, monkeypatch):
    shop = '[queues.shop]\n[topics.shop]\n[schedules.shop]\nqueue = "shop"\nevery = "1h"\nmessage.body = ""\n'
    await operator.apply(f'scope = ["shop"]\n{shop}')
    make_key(operator.node, "A" * 20, "secret", "admin")
    make_granted_key(operator.node, "B" * 20, "secret", "manager:billing", "subscriber:shop")
    monkeypatch.setenv("TRIMARAN_KEY", f"{'B' * 20}:secret")
    billing = 'scope = ["billing"]\n[queues.billing]\n'
    await operator.apply(f'{billing}[topics.shop.subscriptions.billing]\nqueue = "billing"')
    assert "1 to delete" in await operator.diff(billing, "--prune", code=5)
    assert (await operator.diff(f'scope = ["shop"]\n{shop}', "--json"))["not_compared"] == ["schedules.shop"]
