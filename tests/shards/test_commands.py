"""An operator's way through the shard commands, on a real `trimaran local`."""

import asyncio
import json
import os
import signal

import pytest

from tests.cli.test_local import Local
from tests.waiting import eventually
from trimaran.cluster.runtime.process import python

pytestmark = [pytest.mark.processes, pytest.mark.extended]


class Operator:
    def __init__(self, local: Local) -> None:
        self._data = local.output.parent / "data"
        self._environment = os.environ | {"TRIMARAN_URL": f"http://127.0.0.1:{local.port}", "COLUMNS": "120"}

    async def start(self, line: str) -> asyncio.subprocess.Process:
        pipe, argv = asyncio.subprocess.PIPE, python("trimaran.cli.main", *line.split())
        return await asyncio.create_subprocess_exec(
            *argv, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=self._environment
        )

    async def run(self, line: str, code: int = 0) -> str:
        """Return the command's output, or its error output if it is expected to fail."""
        process = await self.start(line)
        out, err = await process.communicate()
        assert process.returncode == code, f"{out!r}\n{err!r}\n{self._recent_logs()}"
        return (err if code else out).decode()

    def _recent_logs(self) -> str:
        logs = sorted(self._data.glob("*/log.json"))
        return "\n".join(line for log in logs for line in log.read_text().splitlines()[-20:])

    async def patterns(self) -> list[list[str]]:
        async def healthy() -> bytes | None:
            process = await self.start("shards --json")
            out, _ = await process.communicate()
            return out if process.returncode == 0 else None

        response = json.loads(await eventually(healthy, "all replicas are ready"))
        return [shard["patterns"] for shard in response["shards"][1:]]


async def test_local_cluster_is_sharded_split_further_and_restarted(tmp_path) -> None:
    local = Local(tmp_path, 3, "--shards", "2")
    operator = Operator(local)
    try:
        groups = await local.started()
        assert "shard 2  on n1, n2, n3  has shard2-*" in local.output.read_text()
        local.ask("PUT", "/v1/queues/shop-dead", b"{}")
        local.ask("PUT", "/v1/queues/shop-a", b'{"dead_letter_queue": "shop-dead"}')
        assert "Add 'shop-dead' to the patterns" in await operator.run("shards split shop-a --yes", 1)
        assert "Add --yes" in await operator.run("shards split shop-*", 2)
        assert "fewer than 3 replicas" in await operator.run("shards split shop-* --on n1 --dry-run")

        # The display outlasts a crash of the only node that it knows. The split does not need that node.
        splitting = await operator.start("shards split shop-* --on n2,n3 --yes")
        assert (await splitting.stderr.readline()).startswith(b"[1/1] Split shard 1")
        os.killpg(groups[0], signal.SIGKILL)
        _, progress = await splitting.communicate()
        assert (splitting.returncode, b"waiting for the cluster" in progress) == (0, True), progress
        await operator.patterns()

        await operator.run(f"shards assign mail* --to 3 --save-plan {tmp_path}/plan.json")
        await operator.run(f"shards apply {tmp_path}/plan.json")
        assert "is outdated" in await operator.run(f"shards apply {tmp_path}/plan.json", 1)
        for repeated in ("shards split shop-* --yes", "shards assign mail* --to 3"):
            assert "Nothing to do" in await operator.run(repeated)
        assert "There is no shard 9" in await operator.run("shards assign post* --to 9", 1)
        assert "Done" in await operator.run("shards move 3 --from n2")
        assert "shop-a, shop-dead 3 2" in " ".join((await operator.run("shards families")).split())
        assert "trimaran cluster drain n3" in await operator.run("cluster remove n3 --yes", 1)
        assert "No other node can take" in await operator.run("cluster drain n3", 1)
        assert b"shard 3" in local.ask("GET", "/console/queues/shop-a")
        assert b"shop-*, mail*" in local.ask("GET", "/console/shards")

        local.process.terminate()
        assert await asyncio.to_thread(local.process.wait, 60) == 0
        local.start()
        await local.started()
        assert "shard 3  on n1, n3  has shop-*, mail*" in local.output.read_text()
        assert await operator.patterns() == [["*"], ["shard2-*"], ["shop-*", "mail*"]]
    finally:
        local.process.terminate()
        local.process.wait()
