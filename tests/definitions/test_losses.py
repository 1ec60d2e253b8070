"""Every front end reports the same number of messages that a change of settings drops."""

import pytest

from tests.api.keys import make_key
from tests.console.visitor import Visitor

LOSS = "drops up to 37 messages older than the retention"
SHORTER = {"retention_ms": 90 * 60_000}
UNDO = {"do": "save", "unreviewed": "1"}
COMMANDS = [("set", "a", "retention=90m"), ("create", "a", "--set", "retention=90m")]


@pytest.fixture(autouse=True)
async def backlog(operator):
    """The queue `a` has 37 messages that are two hours old, and 5 that are one hour old."""
    await operator.apply("[queues.a]")
    for count in (37, 5):
        await operator.send("a", count)
        operator.node.client.pass_time(3_600_000)


async def remaining(operator):
    operator.node.client.pass_time(1000)
    return (await operator.http("GET", "queues/a"))["ready"]


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_response_warns_of_the_loss_that_the_check_predicted(operator, method):
    assert await operator.http("POST", "queues/a/loss/check", SHORTER) == {"messages_dropped": 37, "description": LOSS}
    assert "warnings" not in await operator.http(method, "queues/a", {"retention_ms": 3 * 3_600_000})
    assert await remaining(operator) == 42
    assert (await operator.http(method, "queues/a", SHORTER))["warnings"] == [f"this change {LOSS}"]
    assert await remaining(operator) == 5


@pytest.mark.parametrize(("target", "count"), [(None, 37), ({}, 0), ({"messages_max": 1}, 37)])
async def test_expired_messages_are_safe_only_in_an_unlimited_dead_letter_queue(operator, target, count):
    if target is not None:
        await operator.http("PUT", "queues/dead", target)
    change = SHORTER | {"on_expiry": "dead_letter", "dead_letter_queue": "dead"}
    assert (await operator.http("POST", "queues/a/loss/check", change))["messages_dropped"] == count


@pytest.mark.parametrize("command", COMMANDS)
async def test_script_needs_yes_only_for_a_loss(operator, command):
    await operator.run("queues", "set", "a", "retention=3h")
    assert LOSS in await operator.run("queues", *command, code=2)
    assert await remaining(operator) == 42
    await operator.run("queues", *command, "--yes")
    assert (operator.err.count(LOSS), LOSS in operator.out, await remaining(operator)) == (1, False, 5)


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(("typed", "code", "left"), [("", 1, 42), ("y", 0, 5)])
async def test_terminal_asks_before_a_loss(operator, monkeypatch, command, typed, code, left):
    operator.answer_in_terminal(monkeypatch, typed)
    await operator.run("queues", *command, code=code)
    assert LOSS in operator.err
    assert await remaining(operator) == left


@pytest.mark.parametrize("do", [{"do": "review"}, UNDO])
async def test_console_shows_the_loss_before_it_saves(operator, do):
    visitor = Visitor(operator.node)
    form = {"was.retention_ms": "0", "retention_ms": "90m"}
    assert LOSS in (await visitor.send("/queues/a/settings", form | do)).text
    assert await remaining(operator) == 42
    await visitor.send("/queues/a/settings", form | {"do": "save"})
    assert await remaining(operator) == 5


async def test_console_undoes_a_harmless_change_at_once(operator):
    await Visitor(operator.node).send("/queues/a/settings", {"was.lease_ms": "30 s", "lease_ms": "1m"} | UNDO)
    assert (await operator.http("GET", "queues/a"))["settings"]["lease_ms"] == 60_000


async def test_plan_counts_the_loss_without_the_right_to_read(operator, monkeypatch):
    make_key(operator.node, "A" * 20, "secret", "admin")
    make_key(operator.node, "M" * 20, "secret", "monitor")
    monkeypatch.setenv("TRIMARAN_KEY", f"{'M' * 20}:secret")
    assert LOSS in await operator.diff('[queues.a]\nretention = "90m"', code=5)
