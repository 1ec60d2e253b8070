"""Backup and restore with real nodes and the real command."""

import asyncio
import json
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE
from contextlib import closing
from pathlib import Path

import pytest

from tests.backup.harness import open_restored
from tests.processes.nodes import LONG_TIMEOUTS, Cluster, Node
from tests.waiting import eventually
from trimaran.cli.main import run
from trimaran.cluster.backup.catalog import Catalog
from trimaran.cluster.backup.destination import Directory
from trimaran.cluster.backup.objects import Codec
from trimaran.storage.lookup import find_queue

pytestmark = [pytest.mark.extended, pytest.mark.processes]

MESSAGES, RECEIVE, ACK = (f"/v1/queues/q/{action}" for action in ("messages", "receive", "ack"))


async def start(*arguments):
    command = (sys.executable, "-m", "trimaran.cli.main", *map(str, arguments))
    return await asyncio.create_subprocess_exec(*command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE)


async def trimaran(*arguments, code=0) -> str:
    process = await start(*arguments)
    out, err = await process.communicate()
    assert process.returncode == code, err.decode()
    return (err if code else out).decode()


def config_of(cluster: Cluster, node: Node) -> Path:
    """Write the settings that a node gets as flags to a file."""
    peers = ",".join(f"{each.name}={each.raft}" for each in cluster.nodes.values())
    path = node.log.with_suffix(".toml")
    path.write_text(
        f'node = "{node.name}"\ndata = "{node.directory}"\npeers = "{peers}"\n'
        f'seal_key = "{node.log.with_name("seal.key")}"\n'
    )
    return path


async def send(cluster: Cluster, node: str, body: str) -> int:
    return int((await cluster.ok(node, "POST", MESSAGES, {"body": body}))["messages"][0]["message_id"])


async def drain(cluster: Cluster, node: str) -> dict[str, int]:
    """Receive and ack all messages, and return their ids by body."""
    found = {}
    while messages := (await cluster.ok(node, "POST", RECEIVE, {"max": 1000}))["messages"]:
        found |= {message["body"]: int(message["message_id"]) for message in messages}
        await cluster.ok(node, "POST", ACK, {"receipts": [message["receipt"] for message in messages]})
    return found


class Load:
    """Sends two messages for each that it acks, and records the history."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self.is_running = cluster, True
        self.sent: dict[str, int] = {}
        self.received: set[str] = set()
        self.acked: set[str] = set()

    async def run(self) -> None:
        while self.is_running:
            for _ in range(2):
                body = f"message {len(self.sent)}"
                self.sent[body] = await send(self._cluster, "n2", body)
            (message,) = (await self._cluster.ok("n3", "POST", RECEIVE, {"lease_ms": 2000}))["messages"]
            self.received.add(message["body"])
            await self._cluster.ok("n3", "POST", ACK, {"receipts": [message["receipt"]]})
            self.acked.add(message["body"])

    async def advance(self, count: int) -> None:
        target = len(self.sent) + count

        async def has_sent() -> bool:
            return len(self.sent) >= target

        await eventually(has_sent, f"{count} more messages are sent")


async def test_restore_after_a_backup_under_load_keeps_the_history_and_reuses_no_id(tmp_path):
    backups = (tmp_path / "backups", "--key", tmp_path / "backup.key")
    await trimaran("backup", "key", backups[-1])
    async with Cluster(tmp_path, extra=LONG_TIMEOUTS) as cluster:
        configs = {name: config_of(cluster, node) for name, node in cluster.nodes.items()}
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        load = Load(cluster)
        running = asyncio.create_task(load.run())
        await load.advance(40)
        sent_before, acked_before = set(load.sent), set(load.acked)
        await trimaran("backup", "run", *backups, "--config", configs["n1"])
        received_by_the_end = set(load.received)
        await load.advance(20)
        load.is_running = False
        await running
        assert (await cluster.ok("n2", "GET", "/v1/cluster/backup"))["last_backup"] is not None
        elsewhere = ("--config", configs["n1"], "--data", tmp_path / "new disk")
        assert "still running on n2, n3" in await trimaran("backup", "restore", *backups, *elsewhere, code=1)
        for node in cluster.nodes.values():
            node.kill()
            node.wipe()

        first = json.loads(await trimaran("backup", "restore", *backups, "--config", configs["n1"], "--json"))
        same = ("backup", "restore", *backups, "--restore-id", first["restore_id"], "--config")
        cluster.nodes["n1"].start()  # a lone node holds no election, so the others can still be restored
        await asyncio.gather(trimaran(*same, configs["n2"]), trimaran(*same, configs["n3"]))
        cluster.nodes["n2"].start()
        cluster.nodes["n3"].start()
        await cluster.connected()
        await cluster.same_digest()
        assert (await cluster.ok("n1", "GET", "/v1/cluster"))["cluster"] == first["cluster"]
        assert (await cluster.call("n1", "POST", MESSAGES, {"body": "too early"}))[0] == 503
        await trimaran("cluster", "resume", "--yes", "--url", cluster.nodes["n1"].url)

        restored = await drain(cluster, "n2")
        assert restored.items() <= load.sent.items()
        assert sent_before - received_by_the_end <= restored.keys()
        assert len(restored) >= len(sent_before) // 2 - 1
        assert not acked_before & restored.keys()
        assert await send(cluster, "n3", "new") > max(load.sent.values())

        cluster.nodes["n3"].kill()
        cluster.nodes["n3"].wipe()
        assert "already running on n1, n2: start this node with an empty" in await trimaran(
            *same, configs["n3"], code=1
        )


async def test_backup_of_a_real_node_restores(tmp_path):
    backups = (str(tmp_path / "all my bäckups"), "--plain")
    async with Cluster(tmp_path, 1) as cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        await send(cluster, "n1", "backed up")
        await trimaran("backup", "run", *backups, "--data", cluster.nodes["n1"].directory)
    assert run(["backup", "restore", *backups, f"--data={tmp_path}/a förk"]) == 0
    with closing(open_restored(tmp_path / "a förk")) as store:
        assert find_queue(store, "q").ready == 1


async def test_fork_on_a_laptop_needs_no_production_keys_and_has_the_log_until_sigterm(tmp_path):
    backups = (tmp_path / "backups", "--plain")
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes["n1"]
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        await cluster.ok("n1", "POST", MESSAGES, {"body": "in the snapshot"}, Idempotency_Key="snapshot")
        process = await start("backup", "run", *backups, "--data", node.directory, "--every", "1h")
        try:
            assert b"point 1 at" in await process.stderr.readline()
            await cluster.ok("n1", "POST", MESSAGES, {"body": "in the log"}, Idempotency_Key="log")
            assert run(["keys", "create", "--role", "admin", "--url", node.url]) == 0

            async def needs_a_key() -> bool:
                return (await cluster.call("n1", "GET", "/v1/queues"))[0] == 401

            await eventually(needs_a_key, "the cluster requires access keys")

            async def has_the_key() -> bool:
                points = sorted(backups[0].glob("*/points/0*"))
                catalog = Catalog(Directory(backups[0]), Codec(None), points[0].parts[-3])
                return any(b"admin" in catalog.read(ref) for ref in catalog.logs_of(catalog.point(len(points)))[0])

            await eventually(has_the_key, "the access key is in a log point")
            node.process.terminate()  # the node does not wait for the backup's connection
            assert await asyncio.to_thread(node.process.wait) == 0
            process.send_signal(signal.SIGTERM)
            assert await process.wait() == 0
        finally:
            if process.returncode is None:
                process.kill()

        assert run(["backup", "restore", *map(str, backups), f"--data={tmp_path}/fork", "--without-keys"]) == 0
        node.argv = [*node.argv[:4], "--data", str(tmp_path / "fork"), "--http", node.url.removeprefix("http://")]
        node.start()
        await cluster.ready("n1")
        assert (await cluster.counts("n1", "q"))["ready"] == 2
        assert run(["cluster", "resume", "--yes", "--url", node.url]) == 0
        for key in ("snapshot", "log"):
            await cluster.ok("n1", "POST", MESSAGES, {"body": f"in the {key}"}, Idempotency_Key=key)
        assert (await cluster.counts("n1", "q"))["ready"] == 2
        assert list(await drain(cluster, "n1")) == ["in the snapshot", "in the log"]
