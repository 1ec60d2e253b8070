"""A closed pipe, a full disk or an interrupt never makes a command report success for unfinished work."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager

import pytest

from tests.api.validated_requests import ask
from tests.cli.test_message import node

__all__ = ["node"]


def closed_pipe():
    reading, writing = os.pipe()
    os.close(reading)
    return writing


def full_disk():
    return os.open("/dev/full", os.O_WRONLY)


@asynccontextmanager
async def started(node, line, stdout, stderr=asyncio.subprocess.PIPE):
    argv = (sys.executable, "-m", "trimaran.cli.main", *line.split(), "--url", f"127.0.0.1:{node.port}")
    process = await asyncio.create_subprocess_exec(*argv, stdout=stdout, stderr=stderr)
    os.close(stdout)
    try:
        async with asyncio.timeout(60):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def outcome(*arguments):
    async with started(*arguments) as process:
        _, error = await process.communicate()
        return process.returncode, error


async def send_binary(node):
    await ask(node, "POST", "/v1/queues/jobs/messages", {"messages": [{"body_base64": "/wA="}]})


@pytest.mark.parametrize(("output", "code"), [(closed_pipe, 0), (full_disk, 1)])
async def test_apply_finishes_and_diff_keeps_its_exit_code(node, tmp_path, output, code):
    (file := tmp_path / "queues.toml").write_text("[queues.new]\n")
    assert (await outcome(node, f"diff {file}", output()))[0] == 5
    assert (await outcome(node, f"apply {file}", output()))[0] == code
    assert (await ask(node, "GET", "/v1/queues/new")).status == 200


async def test_listing_ends_quietly_in_a_closed_pipe_and_fails_on_a_full_disk(node):
    assert await outcome(node, "queues", closed_pipe()) == (0, b"")
    code, error = await outcome(node, "export", full_disk())
    assert (code, error.count(b"\n"), b"No space left" in error) == (1, 1, True)


async def test_closed_standard_error_keeps_the_exit_code(node):
    both = closed_pipe()
    assert (await outcome(node, "receive jobs", both, both))[0] == 3


@pytest.mark.parametrize(("output", "flags"), [(closed_pipe, ""), (full_disk, "--body --follow")])
async def test_receive_does_not_ack_a_message_that_it_could_not_print(node, output, flags):
    await send_binary(node)
    code, error = await outcome(node, f"receive jobs --ack {flags}", output())
    assert (code, b"not acked: 1" in error) == (1, True)
    assert (await ask(node, "GET", "/v1/queues/jobs"))["leased"] == 1


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_follower_ends_quietly_when_its_reader_leaves_or_it_is_interrupted(node, is_interrupted):
    reading, writing = os.pipe()
    with open(reading, "rb", buffering=0) as reader:  # noqa: ASYNC230
        async with started(node, "receive jobs --follow --ack --body", writing) as process:
            for _ in range(2):
                await node.client.waiting.wait()
                node.client.waiting.clear()
                await send_binary(node)
                assert await asyncio.to_thread(reader.readline) == b"\xff\0\n"
            await node.client.waiting.wait()  # the command is in a long poll
            if is_interrupted:
                process.send_signal(signal.SIGINT)
            else:
                reader.close()
                await node.client.time_out_polls()
            assert (await process.communicate())[1] == b""
    assert process.returncode == (130 if is_interrupted else 0)
    assert (await ask(node, "GET", "/v1/queues/jobs/messages/1")).status == 404
