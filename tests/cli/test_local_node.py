"""A local node writes its output to its log file, with either event loop."""

import asyncio
import sys

import pytest
import uvloop

from trimaran.cli.local_cluster import local_cluster


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_local_node_appends_its_output_to_its_log(run, tmp_path, capfd):
    (node,) = local_cluster(1, tmp_path, 7700)
    node._argv = (sys.executable, "-S", "-c", "import sys; print('started', file=sys.stderr)")

    async def start_twice():
        for _ in range(2):
            await node.start()
            assert await node.process.wait() == 0

    run(start_twice())
    assert node.log.read_text() == "started\nstarted\n"
    assert "started" not in capfd.readouterr().err
