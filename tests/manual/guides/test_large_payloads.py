"""The programs for large payloads in docs/use/recipes.md, with the S3 server of the backup tests."""

import json
import runpy
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.manual.guides.runner import blocks

pytestmark = [pytest.mark.extended, pytest.mark.processes]
PAGE = "recipes.md"
DETAILS = "../reference/routing-details.md"
PAYLOAD = bytes(range(256)) * 4096 + b"!"
"""One byte more than a body may have."""


@pytest.fixture(scope="module")
def server():
    from tests.backup.test_s3 import Server  # moto is slow to import

    with closing(Server()) as running:
        yield running


@pytest.fixture
def payloads(server, programs, monkeypatch):
    """The module `payloads`, with an empty bucket."""
    monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
    module = SimpleNamespace(**runpy.run_path(str(programs.folder / "payloads.py")))
    module.s3.create_bucket(Bucket=module.BUCKET)
    yield module
    for key in keys(module):
        module.s3.delete_object(Bucket=module.BUCKET, Key=key)
    module.s3.delete_bucket(Bucket=module.BUCKET)


@pytest.fixture
def scans(client):
    return client.queue("scans", str).create(attempts_max=1)


def keys(payloads):
    return [each["Key"] for each in payloads.s3.list_objects_v2(Bucket=payloads.BUCKET).get("Contents", [])]


def process_next(payloads, queue):
    """Process one message, and return the payloads that reached the handler."""
    handled = []
    payloads.process(queue.receive_batch()[0], handled.append)
    return handled


def test_large_payload_samples_run_and_leave_nothing_behind(client, programs, payloads):
    sample = blocks(PAGE, "python", "Send and receive")[1] + blocks(PAGE, "python", "Delete the objects")[0]
    assert programs.run("-c", sample) == "5000000\n"
    assert (client.queue("scans").peek(), keys(payloads)) == ([], [])
    (rule,) = payloads.s3.get_bucket_lifecycle_configuration(Bucket=payloads.BUCKET)["Rules"]
    assert rule["Expiration"]["Days"] * 86_400_000 > 2 * client.queue("scans").info()["settings"]["retention_ms"] > 0


def test_large_payload_of_a_dead_letter_stays_for_the_redrive(payloads, scans):
    payloads.send(scans, PAYLOAD)
    payloads.process(scans.receive_batch()[0], lambda payload: 1 / 0)
    assert scans.redrive() == 1
    assert process_next(payloads, scans) == [PAYLOAD]
    assert (scans.peek(), keys(payloads)) == ([], [])


def test_large_payload_stays_if_another_consumer_has_taken_over(client, payloads, scans):
    payloads.send(scans, PAYLOAD)
    (first,) = scans.receive_batch()
    taken = []

    def lose_the_lease(payload):
        client.request("POST", "/v1/queues/scans/nack", {"receipts": [first.receipt], "failed": False})
        taken.extend(scans.receive_batch())

    payloads.process(first, lose_the_lease)
    handled = []
    payloads.process(taken[0], handled.append)
    assert handled == [PAYLOAD]


def test_large_payload_that_is_missing_or_in_another_bucket_is_dead_lettered(payloads, scans):
    for bucket in (payloads.BUCKET, "other"):
        pointer = [payloads.POINTER, {"s3BucketName": bucket, "s3Key": "missing"}]
        scans.send(json.dumps(pointer), attributes={payloads.SIZE: 1})
        assert process_next(payloads, scans) == []
    assert scans.dead_letter_counts() == {"the payload no longer exists": 1, "the payload is in another bucket": 1}


def test_extended_client_shares_a_queue_with_native_programs(client, programs, payloads, scans):
    sample = blocks(DETAILS, "python", "AWS's extended client")[0].replace("http://127.0.0.1:7700", client.url)
    assert programs.run("-c", sample) == "5000000\n"
    assert (scans.peek(), len(keys(payloads))) == ([], 1)

    payloads.send(scans, "é".encode() * 1_000_000)
    assert programs.run("-c", sample + "sqs.send_message(QueueUrl=url, MessageBody='small')") == "1000000\n"
    assert process_next(payloads, scans) + process_next(payloads, scans) == [b"x" * 5_000_000, b"small"]
    assert scans.peek() == []


def test_large_payload_consumer_reads_the_legacy_pointer_and_other_producers_bodies(client, programs, payloads, scans):
    setup = blocks(DETAILS, "python", "AWS's extended client")[0].partition("sqs.send_message")[0]
    send = "sqs.use_legacy_attribute = True\nsqs.send_message(QueueUrl=url, MessageBody='x' * 300_000)"
    programs.run("-c", setup.replace("http://127.0.0.1:7700", client.url) + send)
    assert [len(each) for each in process_next(payloads, scans)] == [300_000]
    for body, expected in [(b"\xff", b"\xff"), ({"a": 1}, b'{"a":1}')]:
        client.queue("scans").send(body)
        assert process_next(payloads, scans) == [expected]


def test_lifecycle_sample_keeps_the_buckets_other_rules(payloads, monkeypatch):
    rule = {"ID": "other", "Status": "Enabled", "Filter": {"Prefix": "a/"}, "Expiration": {"Days": 1}}
    payloads.s3.put_bucket_lifecycle_configuration(Bucket=payloads.BUCKET, LifecycleConfiguration={"Rules": [rule]})
    monkeypatch.setitem(sys.modules, "payloads", payloads)
    for _ in range(2):
        exec(blocks(PAGE, "python", "Delete the objects")[0], {})
    rules = payloads.s3.get_bucket_lifecycle_configuration(Bucket=payloads.BUCKET)["Rules"]
    assert [each["ID"] for each in rules] == ["other", "old-payloads"]
