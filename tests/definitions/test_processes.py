"""Definitions on real nodes with data shards."""

import asyncio
import os
import signal

import pytest

from tests.cli.test_local import Local
from tests.definitions.conftest import Operator
from tests.definitions.test_files import MANUAL
from tests.waiting import eventually

pytestmark = pytest.mark.processes


async def test_local_with_a_bad_file_deletes_no_data(tmp_path, capsys):
    (file := tmp_path / "queues.toml").write_text("[queue.a]")
    (data := tmp_path / "n1").mkdir()
    flags = ("--data", str(tmp_path), "--fresh", "--apply", str(file))
    assert "queues.toml:1: " in await Operator(None, None, file, capsys).run("local", *flags, code=2)
    assert data.exists()


@pytest.mark.extended
async def test_definitions_span_shards_and_outlast_a_killed_node(tmp_path, capsys, monkeypatch):
    operator = Operator(None, None, tmp_path / "queues.toml", capsys)
    operator.file.write_text(MANUAL)
    local = Local(tmp_path, 3, "--shards", "2", "--apply", str(operator.file))
    try:
        groups = await local.started()
        monkeypatch.setenv("TRIMARAN_URL", ",".join(f"http://127.0.0.1:{local.port + number}" for number in range(3)))
        await operator.diff(MANUAL, "--prune")
        assert local.ask("GET", "/v1/owners").count(b'"quota:orders*"') == 1
        output = await operator.apply('[queues.shard2-a]\ndead_letter_queue = "orders"', code=2)
        assert ":2: queues.shard2-a.dead_letter_queue: " in output
        assert "is in shard 2" in output
        text = MANUAL + "".join(f"[queues.a{number}]\n[queues.shard2-{number}]\n" for number in range(600))
        applying = asyncio.create_task(operator.apply(text))

        async def has_begun():
            return b'"a0"' in local.ask("GET", "/v1/queues?limit=1")

        await eventually(has_begun, "the first queue exists")
        os.killpg(groups[0], signal.SIGKILL)
        assert "1,200 to create" in await applying
        await operator.diff(text, "--prune")
        assert (await operator.export()).count("[queues.") == 1203
    finally:
        local.process.terminate()
        local.process.wait()
