"""A stopped `send --file` continues without duplicates or gaps, or refuses to guess."""

import re
import time
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest

from tests.api.validated_requests import ask
from tests.cli.test_files import NUMBERS, small_batches
from tests.cli.test_input import bodies, node, queue, trimaran
from trimaran import Client as BlockingClient
from trimaran.cli.load import capacity, resume
from trimaran.cli.load.journal import Journal
from trimaran.cli.terminal import progress
from trimaran.cli.terminal.client import Client

__all__ = ["node", "queue", "small_batches", "trimaran"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("queue", "small_batches")]


class Killed(BaseException):
    """Ends the command without a chance to record anything."""


def an_hour_later(monkeypatch):
    monkeypatch.setattr(resume, "time", SimpleNamespace(time=lambda: time.time() + 3600))


@pytest.fixture
def file(tmp_path):
    (tmp_path / "f").write_text("\n".join(NUMBERS))
    return tmp_path / "f"


@pytest.fixture
def send(trimaran, file):
    return lambda *flags: trimaran("send", "q", "--file", str(file), *flags)


@pytest.fixture
def kill(send, monkeypatch):
    async def in_second_batch(*flags, is_stored):
        post, calls = Client.post_repeatably, count(1)

        def post_or_die(*arguments, **options):
            is_last = next(calls) == 2
            response = post(*arguments, **options) if is_stored or not is_last else None
            if is_last:
                raise Killed
            return response

        monkeypatch.setattr(Client, "post_repeatably", post_or_die)
        with pytest.raises(Killed):
            await send(*flags)

    return in_second_batch


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("is_late", [True, False])
async def test_killed_send_continues_when_repeated(node, send, kill, monkeypatch, tmp_path, is_stored, is_late):
    await kill("--from-line", "2", is_stored=is_stored)
    await ask(node, "POST", "/v1/queues/q/messages", {"body": "other"})
    if is_late:
        an_hour_later(monkeypatch)
    code, output, error = await send("--from-line", "2")
    assert (code, output, "continuing" in error) == (0, "sent 24 messages to q\n", True)
    assert [body for body in await bodies(node) if body != "other"] == NUMBERS[1:]
    assert not list((tmp_path / "state" / "trimaran").iterdir())


async def test_late_send_names_a_batch_that_left_no_evidence(node, trimaran, send, kill, monkeypatch):
    await kill(is_stored=True)
    await trimaran("receive", "q", "--max", "20", "--ack")
    an_hour_later(monkeypatch)
    code, _, error = await send()
    assert (code, "Lines 11 to 20" in error, await bodies(node)) == (1, True, [])
    await send(*re.findall(r"--from-line \d+", error)[-1].split())
    assert await bodies(node) == NUMBERS[20:]


async def test_send_with_another_access_key_waits_until_the_last_batch_cannot_arrive(node, send, kill, monkeypatch):
    await kill(is_stored=False)
    monkeypatch.setattr(Client, "key_id", property(lambda _: "other", lambda *_: None), raising=False)
    assert ("may still arrive" in (await send())[2], await bodies(node)) == (True, NUMBERS[:10])
    an_hour_later(monkeypatch)
    await send()
    assert await bodies(node) == NUMBERS


async def test_interrupted_send_confirms_its_last_batch(node, trimaran, send, monkeypatch):
    post, calls = Client.post_repeatably, count(1)

    def interrupt(*arguments, **options):
        response = post(*arguments, **options)
        if next(calls) == 2:
            raise KeyboardInterrupt
        return response

    monkeypatch.setattr(Client, "post_repeatably", interrupt)
    an_hour_later(monkeypatch)
    with pytest.raises(SystemExit, match="130"):
        await send()
    await trimaran("receive", "q", "--max", "20", "--ack")
    await send()
    assert await bodies(node) == NUMBERS[20:]


async def test_stopped_send_accepts_an_edit_only_of_lines_that_it_has_not_sent(node, send, kill, file):
    await kill(is_stored=True)
    file.write_text("\n".join(["edited", *NUMBERS[1:]]))
    assert "have changed" in (await send())[2]
    file.write_text("\n".join([*NUMBERS[:20], "edited"]))
    await send()
    assert await bodies(node) == [*NUMBERS[:20], "edited"]


@pytest.mark.parametrize("loss", ["queues purge q --yes", "message delete q --state all --yes"])
async def test_stopped_send_to_a_queue_that_has_lost_messages_needs_start_over(node, trimaran, send, kill, loss):
    await kill(is_stored=True)
    await trimaran(*loss.split())
    assert ("--start-over" in (await send())[2], await bodies(node)) == (True, [])
    await send("--start-over")
    assert await bodies(node) == NUMBERS


async def test_stopped_send_continues_despite_losses_from_before_it(node, trimaran, send, kill):
    await trimaran("send", "q", "old")
    await trimaran("message", "delete", "q", "1")
    await kill(is_stored=True)
    assert ((await send())[0], await bodies(node)) == (0, NUMBERS)


def after_each_batch(monkeypatch, act):
    post, calls = Client.post_repeatably, count(1)

    def post_and_act(client, *arguments, **options):
        response = post(client, *arguments, **options)
        act(client, next(calls))
        return response

    monkeypatch.setattr(Client, "post_repeatably", post_and_act)


@pytest.mark.parametrize(("loss", "codes"), [("POST purge", (6, 0)), ("DELETE messages/1", (0, 6))])
async def test_loss_during_a_send_fails_the_send_or_the_wait(trimaran, send, monkeypatch, loss, codes):
    method, path = loss.split()
    after_each_batch(monkeypatch, lambda client, at: at == 1 and client.request(method, f"/v1/queues/q/{path}"))
    code = (await send())[0]
    await trimaran("receive", "q", "--max", "25", "--ack")
    assert (code, (await trimaran("queues", "wait", "q"))[0]) == codes


@pytest.mark.parametrize("overflow", ["drop_oldest", "dead_letter"])
@pytest.mark.parametrize("limit", ["messages_max", "bytes_max"])
async def test_send_evicts_nothing_and_continues_when_there_is_capacity(node, send, monkeypatch, overflow, limit):
    monkeypatch.setattr(capacity, "TIMEOUT_S", 0)
    await ask(node, "PUT", "/v1/queues/dead", {})
    await send("-a", "colour=red")
    info = await ask(node, "GET", "/v1/queues/q")
    size = info["bytes" if limit == "bytes_max" else "ready"]
    await ask(node, "PATCH", "/v1/queues/q", {limit: 2 * size - 1, "overflow": overflow, "dead_letter_queue": "dead"})
    code, _, error = await send("-a", "colour=red")
    assert (code, limit in error, await bodies(node)) == (1, True, NUMBERS + NUMBERS[:-1])
    await ask(node, "PATCH", "/v1/queues/q", {limit: 2 * size})
    assert ((await send("-a", "colour=red"))[0], await bodies(node)) == (0, NUMBERS * 2)


async def test_send_to_a_small_evicting_queue_waits_for_its_consumer(node, send, monkeypatch):
    await ask(node, "PATCH", "/v1/queues/q", {"messages_max": 7, "overflow": "drop_oldest"})
    consumed = []

    def consume(_):
        with BlockingClient(f"http://127.0.0.1:{node.port}") as client:
            for message in client.queue("q").receive_batch(7):
                consumed.append(message.body)
                message.ack()

    monkeypatch.setattr(capacity, "time", SimpleNamespace(monotonic=lambda: 0, sleep=consume))
    assert ((await send())[0], consumed + await bodies(node)) == (0, NUMBERS)


async def test_send_of_a_file_that_another_process_is_sending_is_refused(node, send, file):
    with closing(Journal(await ask(node, "GET", "/v1/queues/q"), str(file.resolve()))):
        assert ("another process" in (await send())[2], await bodies(node)) == (True, [])
    assert (await send())[0] == 0


async def test_send_without_a_writable_home_continues_by_line(node, send, file, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(file))
    await ask(node, "PATCH", "/v1/queues/q", {"messages_max": 12})
    assert "repeat the command with --from-line 13" in (await send())[2]


async def test_long_send_shows_its_progress(send, monkeypatch):
    monkeypatch.setattr(progress, "LOG_INTERVAL_S", 0)
    assert re.search(r"10 of 25 rows \(40%\), \dm\d\ds left", (await send())[2])


async def test_long_deletion_shows_its_progress(node, trimaran, monkeypatch):
    monkeypatch.setattr(progress, "LOG_INTERVAL_S", 0)
    for _ in range(3):
        await ask(node, "POST", "/v1/queues/q/messages", {"messages": [{"body": ""}] * 1000})
    assert re.search(r"deleted [\d,]+ so far", (await trimaran("message", "delete", "q", "--state", "all", "--yes"))[2])
