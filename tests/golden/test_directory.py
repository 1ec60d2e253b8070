"""The data directory of a killed node of each released level opens with today's code and loses nothing."""

from __future__ import annotations

import json

import pytest

from tests.golden import archive, directory, symbols
from tests.processes.nodes import Cluster, eventually

RELEASED = range(symbols.LEVEL_MIN, symbols.RELEASED_LEVEL + 1)


@pytest.mark.parametrize("level", RELEASED)
def test_golden_directory_has_a_checkpoint_and_entries_after_it(level, tmp_path):
    archive.extract(directory.path_of(level), tmp_path)
    saved, last = directory.checkpoint_and_log(tmp_path / "n1")
    assert saved > len(directory.QUEUES)
    assert last - saved >= directory.UNAPPLIED_MIN


@pytest.mark.processes
@pytest.mark.parametrize("level", RELEASED)
async def test_golden_directory_delivers_every_message_once(level, tmp_path):
    cluster = Cluster(tmp_path, 1, directory.OPTIONS)
    cluster.nodes["n1"].environment |= archive.extract(directory.path_of(level), tmp_path)
    expected = json.loads((tmp_path / "expected.json").read_text())
    delivered = {name: [] for name in expected}
    async with cluster:

        async def drained():
            for name, bodies in delivered.items():
                messages = (await cluster.ok("n1", "POST", f"/v1/queues/{name}/receive", {"max": 100}))["messages"]
                bodies.extend(message["body"] for message in messages)
                if messages:
                    receipts = [message["receipt"] for message in messages]
                    await cluster.ok("n1", "POST", f"/v1/queues/{name}/ack", {"receipts": receipts})
            return not any([sum((await cluster.counts("n1", name)).values()) for name in expected])

        await eventually(drained, "the leases and delays have ended, and all queues are empty")
    assert delivered["ordered"] == expected["ordered"]
    for name, bodies in expected.items():
        assert sorted(delivered[name]) == sorted(bodies)
