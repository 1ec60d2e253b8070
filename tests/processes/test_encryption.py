"""Storage encryption with real nodes and the real commands."""

import asyncio
import json
import signal

import pytest

from tests.backup.test_processes import config_of, drain, send, trimaran
from tests.processes.nodes import LONG_TIMEOUTS, Cluster, eventually
from tests.storage.database.test_encryption import files_of, holders_of
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.base.key_file import read_keys, write_keys

pytestmark = pytest.mark.processes
SMALL = ("--store-bytes-max", "128MiB", "--disk-reserve-bytes", "16MiB")


async def stop(node):
    node.process.send_signal(signal.SIGTERM)
    await asyncio.to_thread(node.process.wait)


async def until_reported(cluster, code, *nodes):
    async def matches():
        problems = (await cluster.ok("n1", "GET", "/v1/problems"))["problems"]
        return sorted(each.get("node", "") for each in problems if each["code"] == code) == list(nodes)

    await eventually(matches, f"doctor reports {code} for {nodes}")


async def restart_under_load(cluster, name, sent):
    """Restart a node while a client of another node sends without retries."""
    other = next(each for each in cluster.nodes if each != name)

    async def restart():
        await stop(cluster.nodes[name])
        cluster.nodes[name].start()
        await cluster.connected()

    restarting = asyncio.create_task(restart())
    while not restarting.done():
        body = f"confidential {len(sent)}"
        sent[body] = await send(cluster, other, body)
    await restarting


async def until_complete(cluster, key_file):
    async def is_complete():
        found = await cluster.ok("n1", "GET", "/v1/cluster/encryption")
        return (found["state"], found["key_id"]) == ("complete", read_keys(key_file)[0].id)

    await eventually(is_complete, "all nodes use the current key")


@pytest.mark.extended
async def test_cluster_adopts_encryption_and_rotates_its_key_without_a_failed_request(tmp_path):
    key_file, sent = tmp_path / "keys", {}
    async with Cluster(tmp_path, extra=(*SMALL, *LONG_TIMEOUTS)) as cluster:
        url = ("--url", cluster.nodes["n1"].url)
        await cluster.ok("n1", "PUT", "/v1/queues/q", {"sqs": {"SqsManagedSseEnabled": "true"}})
        await until_reported(cluster, "encryption-off", "")
        assert "not encrypted" in await trimaran("encryption", "status", *url)
        for _ in ("adoption", "rotation"):
            await trimaran("encryption", "new-key", key_file)
            for name, node in cluster.nodes.items():
                node.environment["TRIMARAN_STORAGE_KEY"] = str(key_file)
                if name == "n3":
                    await until_reported(cluster, "encryption-behind", "n3")
                    await trimaran("encryption", "status", *url, code=1)
                    assert "nothing was removed" in await trimaran(
                        "encryption", "remove-old-keys", key_file, *url, code=1
                    )
                await restart_under_load(cluster, name, sent)
            await until_complete(cluster, key_file)
        await trimaran("encryption", "remove-old-keys", key_file, *url)
        assert len(read_keys(key_file)) == 1
        assert "3 of 3 nodes" in await trimaran("encryption", "status", *url)
        await until_reported(cluster, "encryption-off")
        await cluster.same_digest()
        assert await drain(cluster, "n1") == sent
    assert not holders_of(b"confidential", tmp_path)


async def test_node_whose_key_is_lost_warns_stops_unchanged_and_is_restored_under_a_new_key(tmp_path):
    key_file, backups, backup_key = tmp_path / "keys", tmp_path / "backups", ("--key", tmp_path / "backup.key")
    write_keys(key_file, [lost := StorageKey()])
    backups.mkdir()
    async with Cluster(tmp_path, 1, (*SMALL, "--storage-key", str(key_file))) as cluster:
        node = cluster.nodes["n1"]
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        sent = {body: await send(cluster, "n1", body) for body in ("confidential", "")}
        write_keys(key_file, [StorageKey()])
        await until_reported(cluster, "storage-key-missing", "n1")
        config = ("--config", config_of(cluster, node))
        assert "use --key instead" in await trimaran("backup", "run", backups, "--plain", *config, code=1)
        assert not files_of(backups)
        await trimaran("backup", "key", backup_key[1])
        await trimaran("backup", "run", backups, *backup_key, *config)
        await stop(node)
        before = files_of(node.directory)
        node.start()
        assert await asyncio.to_thread(node.process.wait) == 2
        assert f"encrypted with the key {lost.id}" in node.log.read_text()
        assert lost.id in await trimaran("recover", "--data", node.directory, code=1)
        assert files_of(node.directory) == before
        node.wipe()
        await trimaran("backup", "restore", backups, *backup_key, *config, "--storage-key", key_file)
        assert not holders_of(b"confidential", tmp_path)
        node.start()
        await cluster.ready("n1")
        await cluster.ok("n1", "POST", "/v1/cluster/resume", {})
        assert await drain(cluster, "n1") == sent
    assert json.loads(await trimaran("recover", "--data", node.directory, "--json"))["shards"][0]["complete"]
