"""`trimaran queues wait` against a cluster in the same process."""

import json
import sys

import pytest

from trimaran.cli.main import run
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def client(monkeypatch):
    with InMemoryCluster() as client:
        monkeypatch.setenv("TRIMARAN_URL", client.url)
        yield client


@pytest.mark.parametrize("holder", ["rows", "dead"])
def test_queues_wait_distinguishes_success_from_dead_letters_and_a_timeout(client, capsys, holder):
    client.queue("dead").create()
    rows = client.queue("rows").create(dead_letter_queue=None if holder == "rows" else holder)
    rows.send("bad row")
    assert run(["queues", "wait", "rows", "--timeout", "0"]) == 7
    assert "1 ready" in capsys.readouterr().err
    rows.receive_batch()[0].dead_letter()
    assert run(["queues", "wait", "rows", "--json"]) == 6
    assert json.loads(capsys.readouterr().out)["dead_in"] == {holder: 1}
    assert run(["queues", "wait", "rows"]) == 6
    summary, advice = capsys.readouterr().out.splitlines()
    assert "1 dead letter" in summary
    assert run(advice.partition("trimaran ")[2].split()) == 0
    assert "bad row" in capsys.readouterr().out
    client.queue(holder).redrive()
    rows.receive_batch()[0].ack()
    assert run(["queues", "wait", "rows"]) == 0
    rows.send("late row", ttl=1)
    client.advance_time(2)
    assert run(["queues", "wait", "rows"]) == 6
    assert "1 expired" in capsys.readouterr().out
    assert run(["queues", "wait", "rowz"]) == 1
    assert 'Did you mean "rows"' in capsys.readouterr().err


def test_source_selects_one_queues_letters_in_a_shared_dead_letter_queue(client, capsys):
    dead = client.queue("dead").create()
    for name in ("rows", "mails"):
        queue = client.queue(name).create(dead_letter_queue="dead")
        queue.send(f"letter of {name}")
        queue.receive_batch()[0].dead_letter()
    assert run(["queues", "wait", "rows"]) == 6
    advice = capsys.readouterr().out.splitlines()[-1]
    assert run([*advice.partition("trimaran ")[2].split(), "--json"]) == 0
    assert [json.loads(line)["body"] for line in capsys.readouterr().out.splitlines()] == ["letter of rows"]
    assert run(["message", "delete", "dead", "--source", "", "--state", "all", "--yes"]) == 2
    assert run(["message", "delete", "dead", "--source", "rows", "--yes"]) == 0
    assert run(["message", "retry", "dead", "--source", "rows", "--yes"]) == 0
    assert [message.body for message in dead.receive_batch(10)] == ["letter of mails"]


@pytest.mark.parametrize("is_terminal", [True, False])
def test_queues_wait_shows_its_progress_in_place_only_in_a_terminal(client, capsys, monkeypatch, is_terminal):
    monkeypatch.setattr("trimaran.cli.queue_wait.PROGRESS_S", 0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    client.queue("rows").create(paused=True).send("row")
    assert run(["queues", "wait", "rows", "--timeout", "100ms"]) == 7
    output = capsys.readouterr()
    assert not output.out
    assert "1 left, 0 acked during this wait, the queue is paused" in output.err
    assert ("\r" in output.err) == is_terminal
    assert output.err.count("\n") == (1 if is_terminal else 2)
