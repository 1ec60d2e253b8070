"""Tables and listings arrive in a queue with their options, or nothing is sent."""

import json

import pytest

from tests.api.validated_requests import ask
from tests.cli.test_files import SEND
from tests.cli.test_input import bodies, node, queue, trimaran
from trimaran.client.codec import BodyCodec

__all__ = ["node", "queue", "trimaran"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("queue")]
CSV = ("--format", "csv")


async def listed(node, name="q"):
    return (await ask(node, "GET", f"/v1/queues/{name}/messages"))["messages"]


@pytest.mark.parametrize(("format_", "data"), [("csv", b"id;who\n7;007\n"), ("jsonl", b'{"id": "7", "who": "007"}')])
async def test_send_file_takes_options_from_each_row(node, trimaran, format_, data):
    flags = ("--format", format_, "--group-from", "who", "--key-from", "id", "--dedup-id-from", "id", "-a", "x=y")
    assert (await trimaran(*SEND, *flags, stdin=data))[0] == 0
    (message,) = await listed(node)
    assert BodyCodec(None).decode(message["body"], message["attributes"]) == {"id": "7", "who": "007"}
    assert (message["group"], message["key"], message["dedup_id"], message["attributes"]["x"]) == ("007", "7", "7", "y")


@pytest.mark.parametrize(
    ("settings", "flags", "last_row", "cause"),
    [
        ({}, ("--group-from", "Who"), "2,b", "It has 'id', 'who'"),
        ({}, ("--group-from", "who"), "2, ", "line 3 has no usable value"),
        ({}, ("--group-from", "who"), "2," + "ö" * 65, "line 3 has 130 bytes"),
        ({}, ("--dedup-id-from", "id"), "1,b", "lines 2 and 3 differ"),
        ({}, ("--key-from", "id", "--unique"), "1,b", "lines 2 and 3 differ"),
        ({"fifo": True}, (), "2,b", "--group-from"),
        ({"fair": True}, ("--priority", "1"), "2,b", "line 2 has a priority"),
        ({"messages_max": 1, "overflow": "drop_oldest"}, (), "2,b", "evict"),
    ],
    ids=range(8),
)
async def test_send_file_with_a_row_that_would_be_lost_sends_nothing(node, trimaran, settings, flags, last_row, cause):
    await ask(node, "PUT", "/v1/queues/r", settings)
    code, _, error = await trimaran("send", "r", "--file", "-", *CSV, *flags, stdin=f"id,who\n1,a\n{last_row}".encode())
    assert (bool(code), cause in error, await listed(node, "r")) == (True, True, []), error


async def test_send_file_reports_a_repeated_row_and_reads_the_header_above_from_line(node, trimaran):
    flags = (*CSV, "--dedup-id-from", "id", "--from-line", "3")
    _, output, error = await trimaran(*SEND, *flags, stdin=b'id\n"0\n0"\n1\n1\n')
    assert (await bodies(node), "1 duplicate" in output, "line 5" in error) == (['{"id":"1"}'], True, True)


async def test_listing_is_sent_again_once_with_everything_that_it_had(node, trimaran):
    await ask(node, "PATCH", "/v1/queues/q", {"dedup_window_ms": 60_000, "dedup_by": "content"})
    typed = {"attributes": {"n": 1.5, "ok": True, "raw": "AP8="}, "attribute_types": {"raw": "Binary"}}
    messages = [
        {"body_base64": "AP8=", "group": "g", "key": "k", "priority": 3, "dedup_id": "d"} | typed,
        {"body_json": {"a": 1}},
        {"body": "", "delay_ms": 60_000},
    ]
    await ask(node, "POST", "/v1/queues/q/messages", {"messages": messages})
    listing = (await trimaran("message", "list", "q", "--json"))[1].encode("utf-16")
    assert "as listed messages" in (await trimaran(*SEND, stdin=listing))[1]
    assert "skipped 3 duplicates" in (await trimaran(*SEND, stdin=listing))[1]
    kept = [each | {"message_id": 0, "dedup_id": "", "timestamp": ""} for each in await listed(node)]
    assert kept[:3] == kept[3:]


async def test_received_and_trimmed_messages_are_no_duplicates_of_their_originals(node, trimaran):
    await trimaran("send", "q", "wrong", "--dedup-id", "d")
    received = json.loads((await trimaran("receive", "q", "--ack", "--json"))[1])
    await trimaran(*SEND, stdin=json.dumps(received | {"body": "right"}).encode())
    trimmed = b'{"body_json": [1.10], "dedup_id": "d", "group": null}\n{"body": {"a": 1}}\n{"body": {"a": 1}}'
    for _ in range(2):
        await trimaran(*SEND, "--format", "messages", stdin=trimmed)
    assert await bodies(node) == ["right", "[1.10]", '{"a": 1}', '{"a": 1}']
