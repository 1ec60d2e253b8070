"""`trimaran message`, `transaction`, `nack`, `extend`, and all options of `send` and `queues create`.

The gateway runs in the test process.
"""

import asyncio
import io
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from tests.api.fake_client import START_MS, Gateway, gateway
from tests.api.validated_requests import ask, receipts, send
from trimaran.api.http.times import timestamp
from trimaran.cli.main import run

pytestmark = pytest.mark.slow

Trimaran = Callable[..., Awaitable[tuple[int, str, str]]]


@pytest.fixture
async def node() -> AsyncIterator[Gateway]:
    async with gateway() as opened:
        await ask(opened, "PUT", "/v1/queues/jobs", {})
        yield opened


@pytest.fixture
async def trimaran(node: Gateway, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Trimaran:
    """Run a command outside the gateway's event loop and return its exit code, stdout and stderr."""
    monkeypatch.setenv("TRIMARAN_URL", f"http://127.0.0.1:{node.port}")

    async def command(*tokens: str, stdin: bytes = b"") -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        code = await asyncio.to_thread(run, tokens)
        output = capsys.readouterr()
        return code, output.out, output.err

    return command


async def test_messages_are_listed_searched_and_shown(node: Gateway, trimaran: Trimaran) -> None:
    await trimaran("send", "jobs", "a red buoy", "--key", "order-7", "--priority", "9", "-a", "colour=red")
    await trimaran("send", "jobs", "later", "--delay", "5s")
    code, output, _ = await trimaran("message", "list", "jobs")
    assert code == 0
    assert "message 1, ready, 0 attempts, sent 2023-11-14T22:13:20.000Z\n  key order-7\n  priority 9\n" in output
    assert "  colour: red\n    a red buoy\n" in output
    assert "message 2, delayed until 2023-11-14T22:13:25.000Z, 0 attempts" in output
    _, found, _ = await trimaran("message", "list", "jobs", "--key", "order-7", "--json")
    assert [json.loads(line)["message_id"] for line in found.splitlines()] == [1]
    assert (await trimaran("message", "list", "jobs", "--key", "none"))[1] == "queue jobs has no such message\n"
    assert json.loads((await trimaran("message", "show", "jobs", "2", "--json"))[1])["state"] == "delayed"
    await receipts(node, "jobs", consumer="w")  # type: ignore[arg-type]
    assert "message 1, leased by w until " in (await trimaran("message", "show", "jobs", "1"))[1]


async def test_message_list_respects_the_requested_count(node: Gateway, trimaran: Trimaran) -> None:
    await send(node, "jobs", *map(str, range(1000)))
    await send(node, "jobs", *map(str, range(1000)))
    _, output, _ = await trimaran("message", "list", "jobs", "--after", "500", "--max", "1200", "--json")
    assert [json.loads(line)["message_id"] for line in output.splitlines()] == list(range(501, 1701))


async def test_message_is_updated_and_cancelled(node: Gateway, trimaran: Trimaran) -> None:
    await send(node, "jobs", "a")
    tokens = ("--at", "2023-11-14T22:13:21Z", "--ttl", "1000ms", "--priority", "3", "-a", "colour=blue")
    assert await trimaran("message", "set", "jobs", "1", *tokens) == (0, "message 1 of jobs is changed\n", "")
    seen = await ask(node, "GET", "/v1/queues/jobs/messages/1")
    assert (seen["due"], seen["expires"]) == ("2023-11-14T22:13:21.000Z", "2023-11-14T22:13:22.000Z")
    assert (seen["priority"], seen["attributes"]) == (3, {"colour": "blue"})
    await trimaran("message", "set", "jobs", "1", "--delay", "0")
    assert (await ask(node, "GET", "/v1/queues/jobs/messages/1"))["state"] == "ready"
    assert (await trimaran("message", "set", "jobs", "1"))[0] == 2
    assert await trimaran("message", "delete", "jobs", "1") == (0, "message 1 of jobs is cancelled\n", "")
    code, _, output = await trimaran("message", "delete", "jobs", "1")
    assert (code, output.startswith("trimaran: There is no such message")) == (1, True)


async def test_message_shows_its_history_and_why_it_is_waiting(node: Gateway, trimaran: Trimaran) -> None:
    await ask(node, "PUT", "/v1/queues/jobs", {"history_ms": 60_000})
    await send(node, "jobs", "a")
    assert "waiting for its turn" in (await trimaran("message", "why", "jobs", "1"))[1]
    code, output, _ = await trimaran("receive", "jobs", "--json")
    receipt = json.loads(output)["receipt"]
    code, output, _ = await trimaran("extend", "jobs", receipt, "--lease", "1.5m")
    assert (code, output) == (0, "extended 1 of 1\n")
    _, output, _ = await trimaran("message", "why", "jobs", "1")
    assert output == "message 1 is leased\n  leased, until 2023-11-14T22:14:50.000Z\n"
    tokens = ("--delay", "7", "--reason", "no \x1b wind")
    assert await trimaran("nack", "jobs", receipt, *tokens) == (0, "nacked 1 of 1\n", "")
    assert json.loads((await trimaran("message", "why", "jobs", "1", "--json"))[1])["reasons"][0]["code"] == "delayed"
    await trimaran("message", "delete", "jobs", "1")
    _, output, _ = await trimaran("message", "history", "jobs", "1")
    reported = [line.partition("  ")[2] for line in output.splitlines()[:-1]]
    assert reported == ["sent", "leased", "nacked, reason no \\x1b wind", "cancelled"]
    assert output.endswith("it is no longer in the queue\n")
    assert (await trimaran("nack", "jobs", receipt))[0] == 1
    assert await trimaran("nack", "jobs", "-") == (0, "", "no receipts on standard input: nothing was nacked\n")


async def test_transaction_commits_or_reports_why_not(node: Gateway, trimaran: Trimaran, tmp_path: Path) -> None:
    await trimaran("queues", "create", "mails")
    await send(node, "jobs", "a", "b", "c")
    one, two, three = await receipts(node, "jobs")
    steps = {
        "acks": [{"queue": "jobs", "receipts": [one]}],
        "nacks": [{"queue": "jobs", "receipts": [two]}],
        "extends": [{"queue": "jobs", "receipts": [three], "lease_ms": 60_000}],
        "sends": [{"queue": "mails", "messages": [{"body": "x"}, {"body": "y"}]}],
    }
    file = tmp_path / "steps.json"
    file.write_text(json.dumps(steps))
    done = "acked 1\nnacked 1\nextended 1\nsent 2 to mails\n"
    assert await trimaran("transaction", str(file)) == (0, done, "")
    code, _, output = await trimaran("transaction", "-", stdin=json.dumps(steps).encode())
    assert (code, "A receipt is stale, so the request had no effect" in output) == (1, True)
    assert "$.acks[0].receipts[0]" in output
    assert (await ask(node, "GET", "/v1/queues/mails"))["ready"] == 2
    assert (await trimaran("transaction", "-", stdin=b"{"))[0] == 2
    assert (await trimaran("transaction", str(tmp_path / "none")))[0] == 2


async def test_send_accepts_every_option_and_queue_create_every_setting(node: Gateway, trimaran: Trimaran) -> None:
    settings = ("dead_letter_queue=dead", "attempts_max=5", 'rate={"messages": 3}', "dedup_window_ms=1000")
    tokens = [token for setting in settings for token in ("--set", setting)]
    assert (await trimaran("queues", "create", "mails", "--lease", "5s", *tokens))[0] == 0
    reported = (await ask(node, "GET", "/v1/queues/mails"))["settings"]
    assert (reported["lease_ms"], reported["attempts_max"], reported["dead_letter_queue"]) == (5000, 5, "dead")
    assert reported["rate"]["messages"] == 3
    assert (await trimaran("queues", "create", "mails", "--set", "nonsense"))[0] == 2
    options = ("--at", "2023-11-14T22:13:30Z", "--ttl", "5s", "--group", "g", "--dedup-id", "d")
    for _ in range(2):
        assert (await trimaran("send", "mails", "a", *options))[0] == 0
    page = (await ask(node, "GET", "/v1/queues/mails/messages"))["messages"]
    assert [(m["due"], m["expires"], m["group"], m["dedup_id"]) for m in page] == [
        ("2023-11-14T22:13:30.000Z", "2023-11-14T22:13:35.000Z", "g", "d")
    ]


async def test_await_waits_for_the_final_state_of_a_message(trimaran: Trimaran, node: Gateway) -> None:
    for _ in range(2):
        await trimaran("send", "jobs", "a", "--key", "k", "--unique")
    code, output, _ = await trimaran("message", "await", "jobs", "--key", "k")
    assert (code, output) == (3, "message 1 is ready\n")
    receipt = json.loads((await trimaran("receive", "jobs", "--json"))[1])["receipt"]
    await ask(node, "POST", "/v1/queues/jobs/ack", {"receipts": [receipt], "notes": {receipt: "it floats"}})
    code, output, _ = await trimaran("message", "await", "jobs", "1", "--wait", "5s")
    assert (code, output) == (0, "message 1 is acked\n  it floats\n")
    assert json.loads((await trimaran("message", "await", "jobs", "1", "--json"))[1])["note"] == "it floats"
    assert (await trimaran("message", "await", "jobs"))[0] == 2


async def test_traceback_is_printed_as_text(node: Gateway, trimaran: Trimaran) -> None:
    await trimaran("queues", "create", "failing")
    await trimaran("send", "failing", "x")
    receipt = json.loads((await trimaran("receive", "failing", "--json"))[1])["receipt"]
    await ask(node, "POST", "/v1/queues/failing/nack", {"receipts": [receipt], "traceback": "line 7\nError: \x1b[2J\n"})
    for verb in ("show", "history"):
        _, output, _ = await trimaran("message", verb, "failing", "1")
        assert output.endswith("  traceback:\n    line 7\n    Error: \\x1b[2J\n")


async def test_send_nack_and_extend_take_durations(node: Gateway, trimaran: Trimaran) -> None:
    async def message() -> dict[str, object]:
        return await ask(node, "GET", "/v1/queues/jobs/messages/1")

    await trimaran("send", "jobs", "--delay", "5s", "--ttl", "70s", "x")
    assert (await message())["expires"] == timestamp(START_MS + 5000 + 70_000)
    await trimaran("message", "set", "jobs", "1", "--delay", "0", "--ttl", "1h")
    assert (await message())["expires"] == timestamp(START_MS + 3_600_000)
    receipt = json.loads((await trimaran("receive", "jobs", "--wait", ".5", "--json"))[1])["receipt"]
    await trimaran("extend", "jobs", receipt, "--lease", "10m")
    assert (await message())["due"] == timestamp(START_MS + 600_000)
    await trimaran("nack", "jobs", receipt, "--delay=60000ms")
    assert (await message())["due"] == timestamp(START_MS + 60_000)


async def test_message_commands_show_the_progress(node: Gateway, trimaran: Trimaran) -> None:
    await send(node, "jobs", "a", "b")
    first, _ = await receipts(node, "jobs", 2)
    extension = {"receipts": [first], "lease_ms": 9000, "notes": {first: "half\x1b way"}}
    await ask(node, "POST", "/v1/queues/jobs/extend", extension)
    for command in ("show", "why", "history"):
        assert "progress: half\\x1b way\n" in (await trimaran("message", command, "jobs", "1"))[1]
        assert "progress" not in (await trimaran("message", command, "jobs", "2"))[1]
    await ask(node, "POST", "/v1/queues/jobs/ack", {"receipts": [first], "notes": {first: "done"}})
    assert "note of the ack: done" in (await trimaran("message", "history", "jobs", "1"))[1]


async def test_message_group_is_listed_and_deleted_without_the_others(node: Gateway, trimaran: Trimaran) -> None:
    async def listed(*flags: str) -> list[int]:
        output = (await trimaran("message", "list", "jobs", "--json", *flags))[1]
        return [json.loads(line)["message_id"] for line in output.splitlines()]

    for options in ({"group": "acme"}, {}, {"group": "acme & co"}, {"group": "acme", "delay_ms": 9000}):
        await ask(node, "POST", "/v1/queues/jobs/messages", {"body": "x", **options})
    assert await listed("--group", "acme") == [1, 4]
    assert await listed("--group", "acme & co") == [3]
    assert await listed("--group", "acme", "--state", "scheduled") == [4]
    assert (await trimaran("message", "delete", "jobs", "--group", "", "--yes"))[0] == 2
    assert (await ask(node, "POST", "/v1/queues/jobs/delete-matching", {"state": "all", "group": ""})).status == 400
    assert (await trimaran("message", "delete", "jobs", "--group", "acme", "--yes"))[0] == 0
    assert await listed() == [2, 3]
