"""`send --file` and `transaction` store exactly the content of a file, or say which part they stored."""

import asyncio
import os
import re
import sys

import pytest

from tests.api.validated_requests import ask
from tests.cli.test_input import bodies, node, queue, trimaran
from trimaran.cli.load import command, spool
from trimaran.cli.messages import send
from trimaran.cli.terminal.client import Client
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.send import Sent

__all__ = ["node", "queue", "trimaran"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("queue")]
SEND = ("send", "q", "--file", "-")
NUMBERS = [str(number) for number in range(25)]
DOUBLE_SPACED = "\n\n".join(NUMBERS).encode()


@pytest.fixture
def small_batches(monkeypatch, tmp_path):
    monkeypatch.setattr(spool, "BATCH_MESSAGES_MAX", 10)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


async def test_send_file_with_an_oversized_line_sends_nothing(node, trimaran):
    await ask(node, "PATCH", "/v1/queues/q", {"body_bytes_max": 4})
    code, _, error = await trimaran(*SEND, stdin=("\n" + "four\n" * 1232 + "fünf\n").encode())
    assert (code, await bodies(node)) == (1, [])
    assert "line 1234 has 5 bytes" in error


@pytest.mark.parametrize("capacity", [3, 10, 24])
async def test_send_file_continues_where_the_queue_was_full(node, trimaran, small_batches, capacity):
    await ask(node, "PATCH", "/v1/queues/q", {"messages_max": capacity})
    code, _, error = await trimaran(*SEND, stdin=DOUBLE_SPACED)
    assert (code, await bodies(node)) == (1, NUMBERS[:capacity])
    assert f"sent {capacity} messages" in error
    await ask(node, "PATCH", "/v1/queues/q", {"messages_max": 0})
    await trimaran(*SEND, *re.search(r"--from-line \d+", error)[0].split(), stdin=DOUBLE_SPACED)
    assert await bodies(node) == NUMBERS


async def test_send_file_of_one_batch_is_atomic(node, trimaran):
    await ask(node, "PATCH", "/v1/queues/q", {"messages_max": 24})
    assert "Nothing was sent" in (await trimaran(*SEND, stdin=DOUBLE_SPACED))[2]
    assert await bodies(node) == []


@pytest.mark.parametrize("retries", [True, False])
async def test_send_file_retries_or_names_an_unconfirmed_batch(node, trimaran, small_batches, monkeypatch, retries):
    submit, sends = node.client.submit, []

    async def lose_second_response(operation, *arguments, **options):
        reply = await submit(operation, *arguments, **options)
        if isinstance(reply.outcome, Sent):
            sends.append(operation)
            if len(sends) == 2:
                raise ClusterError("unknown", "the leader was lost")
        return reply

    monkeypatch.setattr(node.client, "submit", lose_second_response)
    monkeypatch.setattr(command, "RETRY_TIMEOUT_S", 30 if retries else 0)
    code, _, error = await trimaran(*SEND, stdin=DOUBLE_SPACED)
    assert (code, await bodies(node)) == ((0, NUMBERS) if retries else (4, NUMBERS[:20]))
    assert len(sends) == 4 if retries else "sent 10 messages to q.\nLines 21 to 39 were not confirmed" in error


async def test_send_file_reports_its_position_when_interrupted(node, small_batches, tmp_path, capsys, monkeypatch):
    request = Client.post_repeatably

    def interrupt(client, path, content, key, **options):
        if b'"20"' in bytes(content["messages"][0]):
            raise KeyboardInterrupt
        return request(client, path, content, key, **options)

    monkeypatch.setattr(Client, "post_repeatably", interrupt)
    (tmp_path / "f").write_bytes(DOUBLE_SPACED)
    with pytest.raises(KeyboardInterrupt):
        await asyncio.to_thread(send, "q", file=tmp_path / "f", url=f"127.0.0.1:{node.port}")
    error = capsys.readouterr().err
    assert "sent 20 messages to q.\nLines 41 to 49 were not confirmed" in error


@pytest.mark.extended
async def test_send_file_finishes_after_the_reader_of_its_output_exits(node):
    reading, writing = os.pipe()
    os.close(reading)
    program = (sys.executable, "-m", "trimaran.cli.main", *SEND, "--json", "--url", f"127.0.0.1:{node.port}")
    process = await asyncio.create_subprocess_exec(*program, stdin=asyncio.subprocess.PIPE, stdout=writing)
    os.close(writing)
    await process.communicate(b"x\n" * 1001)
    assert (process.returncode, (await ask(node, "GET", "/v1/queues/q"))["ready"]) == (0, 1001)


async def test_send_file_counts_duplicates_and_refuses_one_id_for_several_lines(node, trimaran):
    await ask(node, "PATCH", "/v1/queues/q", {"dedup_window_ms": 60_000, "dedup_by": "content"})
    for flags in (("--dedup-id", "x"), ("--key", "x", "--unique")):
        assert (await trimaran(*SEND, *flags, stdin=b"c\nd\n"))[0] == 2
    assert (await trimaran(*SEND, stdin=b"a\nb\na\n"))[1] == "sent 2 messages to q, and skipped 1 duplicate\n"
    assert (await trimaran("send", "q", "b"))[1] == "skipped a duplicate of message 2 in q\n"
    assert (await trimaran(*SEND, "--dedup-id", "x", stdin=b"e\n"))[1] == "sent message 3 to q\n"


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
async def test_send_file_without_a_byte_order_mark_needs_its_encoding_named(node, trimaran, encoding):
    texts = ["one\n", "Привет\r\nмир\r\n", "你好\n晚上好\n", "一个\n", "가다\n"]
    for text in texts:
        code, _, error = await trimaran(*SEND, stdin=text.encode(encoding))
        assert (code, "--encoding" in error) == (2, True)
        await trimaran(*SEND, "--encoding", encoding, stdin=text.encode(encoding))
    assert await bodies(node) == " ".join(texts).split()


async def test_send_file_trusts_a_byte_order_mark_and_refuses_probable_mistakes(node, trimaran):
    assert (await trimaran(*SEND, "--encoding", "cp1252", stdin="Käse".encode("utf-8-sig")))[2] == ""
    assert await bodies(node) == ["Käse"]
    mixed = "Käse\n".encode("cp1252") + "Käse\n".encode()
    assert "line 2 looks like UTF-8" in (await trimaran(*SEND, "--encoding=cp1252", stdin=mixed))[2]
    assert "JSON document" in (await trimaran(*SEND, stdin=b'[\n {"a": 1}\n]\n'))[2]
    assert await bodies(node) == ["Käse"]
    for lines in (b"\n[1]\n\n", b"[1]\n[2]\n"):
        assert (await trimaran(*SEND, stdin=lines))[2] == ""


def steps(value, queue="q"):
    return f'{{"sends": [{{"queue": "{queue}", "messages": [{{"body_json":\n{value}}}]}}]}}'.encode()


async def test_transaction_file_keeps_its_numbers(node, trimaran):
    numbers = "[1234567890.123456789,19.90,1e400]"
    await trimaran("transaction", "-", stdin=steps(numbers))
    assert await bodies(node) == [numbers]


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (steps("NaN"), "line 2, column 1: JSON has no NaN"),
        (steps("[" * 400_000 + "]" * 400_000), "nested too deeply"),
        (steps(1)[:-1] + b"," + steps(2)[1:], "'sends' occurs twice"),
        (steps(1, "ordres"), "ordres, in $.sends[0].queue\nCreate it: trimaran queues create ordres"),
        (b"\n", "it is empty"),
    ],
    ids=["nan", "deep", "repeated", "queue", "empty"],
)
async def test_transaction_file_that_is_wrong_names_the_cause(node, trimaran, data, cause):
    code, _, error = await trimaran("transaction", "-", stdin=data)
    assert code
    assert cause in error
    assert await bodies(node) == []
