"""What clients and operators see while the wall clocks are far from cluster time."""

from __future__ import annotations

import time

import pytest
from aiohttp import ClientSession
from yarl import URL

from tests.api.fake_client import Gateway
from tests.api.test_pause import filled, problem_codes
from tests.api.test_retry_dead_letter import cli
from tests.api.validated_requests import ask
from trimaran.cluster.raft import clock
from trimaran.storage.operations.backup import MarkRestored
from trimaran.storage.settings import DAY_MS
from trimaran.testing.node import Node


@pytest.fixture
async def node():
    """A gateway with a real replica, whose wall clock `step_wall_clock` can set."""
    embedded = Node()
    url = await embedded.start()
    async with ClientSession(url) as http:
        yield Gateway(embedded.shard, embedded._server, URL(url).port, http)
    await embedded.stop()


def step_wall_clock(node: Gateway, monkeypatch: pytest.MonkeyPatch, days: int) -> None:
    host = node.client._replica._host
    real_ms = host.wall_ms
    monkeypatch.setattr(host, "wall_ms", lambda: real_ms() + days * DAY_MS)


@pytest.mark.parametrize("days", [1, 3650])
async def test_in_memory_cluster_keeps_serving_when_a_test_fakes_the_date(node, monkeypatch, days):
    await filled(node)
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + days * DAY_MS * 1_000_000)
    assert (await ask(node, "POST", "/v1/queues/q/messages", {"body": "c"})).status == 201


@pytest.mark.parametrize("settings", [{}, {"delete_unused_after_ms": 10 * DAY_MS}])
async def test_clock_wait_accepts_the_command_that_raises_the_retention(node, capsys, monkeypatch, settings):
    await filled(node, **settings)
    step_wall_clock(node, monkeypatch, 5)
    await cli(node, capsys, "queues", "set", "q", f"retention_ms={30 * DAY_MS}")
    assert "clock-unconfirmed" in await problem_codes(node)
    assert (await ask(node, "GET", "/v1/queues/q"))["settings"]["retention_ms"] == 30 * DAY_MS


async def test_clock_wait_is_a_retryable_error_and_a_problem_until_the_clock_is_corrected(node, capsys, monkeypatch):
    await filled(node)
    with monkeypatch.context() as stepped:
        step_wall_clock(node, stepped, 5)
        for path, body in (("messages", {"body": "c"}), ("receive", {})):
            refused = await ask(node, "POST", f"/v1/queues/q/{path}", body)
            assert (refused.status, refused["outcome"]) == (503, "not_done")
            assert "clocks are 5.0 days ahead" in refused["detail"]
        assert "clock-unconfirmed" in await problem_codes(node)
        assert "refused for up to" in await cli(node, capsys, "doctor")
    assert (await ask(node, "POST", "/v1/queues/q/messages", {"body": "c"})).status == 201
    assert "clock-unconfirmed" not in await problem_codes(node)
    assert (await ask(node, "GET", "/v1/queues/q"))["ready"] == 3


@pytest.mark.parametrize("days", [365, -1])
async def test_clock_that_cluster_time_does_not_follow_is_a_problem(node, monkeypatch, days):
    await filled(node)
    monkeypatch.setattr(clock, "STABLE_S", 0.0)
    monkeypatch.setattr(clock, "STARTUP_S", 0.0)
    step_wall_clock(node, monkeypatch, days)
    assert (await ask(node, "POST", "/v1/queues/q/messages", {"body": "c"})).status == 201
    assert "clock-mismatch" in await problem_codes(node)


async def test_resume_warns_of_the_time_since_the_restore_point(node, capsys):
    await filled(node, retention_ms=30 * DAY_MS, delete_unused_after_ms=DAY_MS)
    await node.client.submit(MarkRestored(1, False, round(time.time() * 1000) - 5 * DAY_MS), timeout_ms=1000)
    asked = await cli(node, capsys, "cluster", "resume")
    assert "5.0 days" in asked
    assert "ttl_ms" in asked
    assert "unless they are used soon: q" in asked
    assert "past their retention" not in asked


async def test_resume_warns_of_delayed_messages_whose_retention_has_ended(node, capsys):
    await ask(node, "PUT", "/v1/queues/q", {"retention_ms": DAY_MS})
    await ask(node, "POST", "/v1/queues/q/messages", {"body": "", "delay_ms": DAY_MS})
    await node.client.submit(MarkRestored(1, False, round(time.time() * 1000) - 5 * DAY_MS), timeout_ms=1000)
    assert "q: up to 1" in await cli(node, capsys, "cluster", "resume")
