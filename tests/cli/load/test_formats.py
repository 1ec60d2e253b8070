"""Tables and listings arrive in a queue with their options, or nothing is sent."""

import csv
import io
import json

import pytest

from tests.api.validated_requests import ask
from tests.cli.test_files import SEND
from tests.cli.test_input import bodies, node, queue, trimaran
from tests.storage.harness import at_level
from trimaran.api.native.messages.send import SendIn
from trimaran.cli.load import capacity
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


TYPED = {
    "attributes": {"n": 1.5, "ok": True, "raw": "AP8=", "price": "12.50", "big": "1" * 30},
    "attribute_types": {"raw": "Binary", "price": "Number", "big": "Number.id"},
}
EVERY_OPTION = [
    {"body_base64": "AP8=", "group": "g", "key": "k", "priority": 3, "dedup_id": "d", "unique": True} | TYPED,
    {"body_json": {"a": 1}, "producer": "shop", "routing_key": "eu.orders", "ttl_ms": 300_000},
    {"body": "", "delay_ms": 60_000, "ttl_ms": 5000},
    {"body": "later", "at": "2024-01-31T08:00:00Z"},
]


async def test_listing_is_sent_again_once_with_everything_that_it_had(node, trimaran):
    assert set().union(*EVERY_OPTION, ["messages"]) == set(SendIn.__struct_fields__), "Let a listing carry the option."
    await ask(node, "PATCH", "/v1/queues/q", {"dedup_window_ms": 60_000, "dedup_by": "content"})
    await ask(node, "POST", "/v1/queues/q/messages", {"messages": EVERY_OPTION})
    listing = (await trimaran("message", "list", "q", "--json"))[1].encode("utf-16")
    assert "as listed messages" in (await trimaran(*SEND, stdin=listing))[1]
    assert "skipped 4 duplicates" in (await trimaran(*SEND, stdin=listing))[1]
    kept = [each | {"message_id": 0, "dedup_id": "", "timestamp": ""} for each in await listed(node)]
    assert kept[:4] == kept[4:]
    assert (kept[4]["attribute_texts"]["price"], kept[5]["routing_key"]) == ("12.50", "eu.orders")


async def test_listing_is_sent_with_its_lifetime_before_the_upgrade_is_finished(node, trimaran):
    node.client.store = at_level(type(node.client.store)(), 13)
    await ask(node, "PUT", "/v1/queues/q", {})
    await ask(node, "POST", "/v1/queues/q/messages", {"messages": EVERY_OPTION})
    await trimaran(*SEND, stdin=(await trimaran("message", "list", "q", "--json"))[1].encode())
    ends = [each.get("expires") for each in await listed(node)]
    assert ends[:4] == ends[4:]


@pytest.mark.parametrize("export", ["message list dead", "message list dead --source r", "receive r"])
async def test_exported_dead_letter_or_received_message_keeps_its_lifetime(node, trimaran, export):
    await ask(node, "PUT", "/v1/queues/dead", {})
    await ask(node, "PUT", "/v1/queues/r", {"dead_letter_queue": "dead"})
    await trimaran("send", "r", "code", "--ttl", "5m")
    if "dead" in export:
        await dead_letter_all(node, "r")
    await trimaran(*SEND, stdin=(await trimaran(*export.split(), "--json"))[1].encode())
    assert [each["ttl_ms"] for each in await listed(node)] == [300_000]


@pytest.mark.parametrize("message", EVERY_OPTION[:2], ids=["typed", "routed"])
async def test_listing_evicts_nothing_from_a_queue_that_lacks_one_byte(node, trimaran, monkeypatch, message):
    monkeypatch.setattr(capacity, "TIMEOUT_S", 0)
    await ask(node, "POST", "/v1/queues/q/messages", message)
    size = (await ask(node, "GET", "/v1/queues/q"))["bytes"]
    await ask(node, "PATCH", "/v1/queues/q", {"bytes_max": 2 * size - 1, "overflow": "drop_oldest"})
    listing = (await trimaran("message", "list", "q", "--json"))[1]
    assert "bytes_max" in (await trimaran(*SEND, stdin=listing.encode()))[2]


async def dead_letter_all(node, name, reason="failed"):
    received = (await ask(node, "POST", f"/v1/queues/{name}/receive", {"max": 100}))["messages"]
    nack = {"receipts": [each["receipt"] for each in received], "give_up": True, "reason": reason}
    await ask(node, "POST", f"/v1/queues/{name}/nack", nack)


async def test_failed_rows_are_listed_as_csv_that_has_no_formula_and_loads_unchanged(node, trimaran):
    cells = ["=1+1", "+49 40", "-5", "@a", "\tb", " =c", "'=d", "''007", "'tis", "007", "1" * 20, 'ö;"\n,', "", " x "]
    table = io.StringIO()
    csv.writer(table).writerows([["", "=sum", "2026"], *([at, cell, ""] for at, cell in enumerate(cells))])
    await trimaran(*SEND, *CSV, "--header-line", "1", stdin=table.getvalue().encode())
    await dead_letter_all(node, "q", "=bad\namount")
    exported = (await trimaran("message", "list", "q", "--state", "dead", *CSV))[1]
    rows = list(csv.reader(io.StringIO(exported.removeprefix("\ufeff"))))
    assert not [cell for row in rows for cell in row if cell.lstrip().startswith(("=", "+", "-", "@", "00"))]
    assert {row[-1] for row in rows[1:]} == {"'=bad\namount"}
    saved = io.StringIO()
    csv.writer(saved, delimiter=";").writerows(rows)
    for text in (exported, saved.getvalue()):
        await trimaran(*SEND, *CSV, stdin=text.encode())
    expected = [{"": str(at), "=sum": cell, "2026": ""} for at, cell in enumerate(cells)]
    assert list(map(json.loads, await bodies(node))) == expected * 3


@pytest.mark.parametrize("body", ["text", '{"a": 1}', '{"b": "1"}', '{"a": "1\\r"}'])
async def test_csv_listing_prints_nothing_if_a_message_would_not_load_unchanged(node, trimaran, body):
    await ask(node, "POST", "/v1/queues/q/messages", {"messages": [{"body": '{"a": "1"}'}, {"body": body}]})
    code, output, error = await trimaran("message", "list", "q", *CSV)
    assert (code, output, "message 2" in error) == (1, "", True)


async def test_received_and_trimmed_messages_are_no_duplicates_of_their_originals(node, trimaran):
    await trimaran("send", "q", "wrong", "--dedup-id", "d")
    received = json.loads((await trimaran("receive", "q", "--ack", "--json"))[1])
    await trimaran(*SEND, stdin=json.dumps(received | {"body": "right"}).encode())
    trimmed = b'{"body_json": [1.10], "dedup_id": "d", "group": null}\n{"body": {"a": 1}}\n{"body": {"a": 1}}'
    for _ in range(2):
        await trimaran(*SEND, "--format", "messages", stdin=trimmed)
    assert await bodies(node) == ["right", "[1.10]", '{"a": 1}', '{"a": 1}']
