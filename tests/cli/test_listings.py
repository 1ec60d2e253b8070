"""A listing is complete unless --max is given, and says on standard error if it stops early."""

import json

import pytest

from tests.api.conftest import node
from tests.api.validated_requests import ask, send
from tests.console.test_task_lists import shell
from trimaran.cli.terminal import listing

__all__ = ["node", "shell"]

COUNT = 105


@pytest.mark.parametrize(
    "line", ["message list jobs", "message list jobs --state ready", "find sloop --queue jobs", "workflows list jobs"]
)
async def test_listing_is_complete_or_says_that_there_are_more(node, shell, monkeypatch, line):
    monkeypatch.setattr(listing, "ROWS_MAX", 50)
    for number in range(COUNT) if line.startswith("workflows") else ():
        workflow = {"nodes": [{"message": {"body": "x"}}]}
        assert (await ask(node, "POST", f"/v1/queues/jobs/workflows/sloop{number}", workflow)).status < 300
    if not line.startswith("workflows"):
        await send(node, "jobs", *["sloop"] * COUNT)
    for flags, count in (("", COUNT), ("--json", COUNT), (f"--json --max {COUNT}", COUNT), ("--json --max 3", 3)):
        code, output, errors = await shell(node, f"{line} {flags}")
        assert (code, output.count("sloop"), "more" in errors) == (0, count, count < COUNT), flags
        assert not flags or all(map(json.loads, output.splitlines()))


async def test_search_in_all_queues_says_that_it_is_cut_short(node, shell):
    for number in range(COUNT):
        await ask(node, "PUT", f"/v1/queues/sloop-{number}", {})
    assert "more queues" in (await shell(node, "find sloop --json"))[2]
    assert (await shell(node, "find sloop-7 --json"))[2] == ""
