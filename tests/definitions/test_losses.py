"""Every front end reports the same number of messages that a change of settings drops."""

import pytest

from tests.api.keys import make_key
from tests.console.html_forms import button
from tests.console.visitor import Visitor
from trimaran import AsyncClient
from trimaran.tasks import App

LOSS = "drops up to 37 messages older than the retention"
SHORTER = {"retention_ms": 90 * 60_000}
COMMAND = ("queues", "set", "a", "retention=90m")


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
async def test_request_must_confirm_the_loss_that_the_check_predicted(operator, method):
    assert await operator.http("POST", "queues/a/loss/check", SHORTER) == {"messages_dropped": 37, "description": LOSS}
    assert "warnings" not in await operator.http(method, "queues/a", {"retention_ms": 3 * 3_600_000})
    async with operator.node.http.request(method, "/v1/queues/a", json=SHORTER) as response:
        problem = await response.json(content_type=None)
    assert (problem["type"], problem["effects"][0]["description"]) == ("urn:trimaran:confirmation-required", LOSS)
    assert await remaining(operator) == 42
    await operator.http(method, "queues/a?confirm=true", SHORTER)
    assert await remaining(operator) == 5


@pytest.mark.parametrize(("target", "count"), [(None, 37), ({}, 0), ({"messages_max": 1}, 37)])
async def test_expired_messages_are_safe_only_in_an_unlimited_dead_letter_queue(operator, target, count):
    if target is not None:
        await operator.http("PUT", "queues/dead", target)
    change = SHORTER | {"on_expiry": "dead_letter", "dead_letter_queue": "dead"}
    assert (await operator.http("POST", "queues/a/loss/check", change))["messages_dropped"] == count


async def test_script_needs_yes_only_for_a_loss(operator):
    await operator.run("queues", "set", "a", "retention=3h")
    assert LOSS in await operator.run(*COMMAND, code=2)
    assert await remaining(operator) == 42
    await operator.run(*COMMAND, "--yes")
    assert (operator.err.count(LOSS), LOSS in operator.out, await remaining(operator)) == (1, False, 5)


@pytest.mark.parametrize(("typed", "code", "left"), [("", 1, 42), ("y", 0, 5)])
async def test_terminal_asks_before_a_loss(operator, monkeypatch, typed, code, left):
    operator.answer_in_terminal(monkeypatch, typed)
    await operator.run(*COMMAND, code=code)
    assert LOSS in operator.err
    assert await remaining(operator) == left


async def review(visitor, **typed):
    return await button(await visitor.get("/queues/a/settings"), "Review", **typed).press(visitor)


async def test_console_shows_the_loss_before_it_saves(operator):
    visitor = Visitor(operator.node)
    page = await review(visitor, retention_ms="90m")
    assert (LOSS in page.text, await remaining(operator)) == (True, 42)
    await button(page, "Save").press(visitor)
    assert await remaining(operator) == 5


async def test_console_shows_the_loss_before_it_undoes_a_change(operator):
    await operator.run("queues", "set", "a", "retention=7210s")
    visitor = Visitor(operator.node)
    saved = await button(await review(visitor, retention_ms="1d"), "Save").press(visitor)
    operator.node.client.pass_time(20_000)
    page = await button(saved, "Undo").press(visitor)
    assert (LOSS in page.text, await remaining(operator)) == (True, 42)
    await button(page, "Confirm").press(visitor)
    assert await remaining(operator) == 5


async def test_console_confirms_no_loss_that_its_review_did_not_show(operator):
    visitor = Visitor(operator.node)
    form = {"was.retention_ms": "0", "retention_ms": "150m"}
    reviewed = await visitor.send("/queues/a/settings", form | {"do": "review"})
    operator.node.client.pass_time(3_600_000)
    (shown,) = (each for each in reviewed.forms if "retention_ms" in each)
    expired = await visitor.send("/queues/a/settings", shown | {"do": "save"})
    assert (expired.status, expired.form(do="review")["retention_ms"]) == (410, "150 min")
    shown["once"] = expired.form(do="review")["once"]  # the page's script would have kept the token current
    assert LOSS in (await visitor.send("/queues/a/settings", shown | {"do": "save"})).text
    assert await remaining(operator) == 42


@pytest.mark.parametrize("declared", ["a", "b"])
async def test_program_that_declares_a_loss_is_told_the_command_that_confirms_it(operator, declared, caplog):
    app = App(queue=declared, queues={"a": {"retention": 5400}, "b": {"dead_letter_queue": "a"}})
    async with AsyncClient(f"http://127.0.0.1:{operator.node.port}") as client:
        await app.create_queue(client.queue(declared, str))
    assert LOSS in caplog.text
    assert "trimaran queues set a retention=5400s" in caplog.text
    assert await remaining(operator) == 42


async def test_console_undoes_a_harmless_change_at_once(operator):
    await operator.run("queues", "set", "a", "lease=1m")
    visitor = Visitor(operator.node)
    saved = await button(await review(visitor, lease_ms="2m"), "Save").press(visitor)
    await button(saved, "Undo").press(visitor)
    assert (await operator.http("GET", "queues/a"))["settings"]["lease_ms"] == 60_000


async def test_plan_counts_the_loss_without_the_right_to_read(operator, monkeypatch):
    make_key(operator.node, "A" * 20, "secret", "admin")
    make_key(operator.node, "M" * 20, "secret", "monitor")
    monkeypatch.setenv("TRIMARAN_KEY", f"{'M' * 20}:secret")
    assert LOSS in await operator.diff('[queues.a]\nretention = "90m"', code=5)
