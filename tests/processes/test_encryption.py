"""Storage encryption and the rotation of keys, with real nodes and the real commands."""

import asyncio
import json
import shutil
import signal

import pytest

from tests.api.keys import basic
from tests.backup.test_processes import config_of, drain, send, trimaran
from tests.processes.nodes import LONG_TIMEOUTS, Cluster, free_ports
from tests.storage.database.test_encryption import files_of, holders_of
from tests.waiting import POLL_S, eventually
from trimaran.api.access.sealing import make
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.base.key_file import read_keys, write_keys

pytestmark = [pytest.mark.extended, pytest.mark.processes]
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
        assert "--unencrypted" in await trimaran("backup", "restore", backups, *backup_key, *config, code=1)
        assert not node.directory.exists()
        fork = ("--data", tmp_path / "fork", "--without-keys")
        assert "--unencrypted" in await trimaran("backup", "restore", backups, *backup_key, *fork, code=1)
        assert not fork[1].exists()
        await trimaran("backup", "restore", backups, *backup_key, *fork, "--unencrypted")
        assert holders_of(b"confidential", fork[1])
        shutil.rmtree(fork[1])
        await trimaran("backup", "restore", backups, *backup_key, *config, "--storage-key", key_file)
        assert not holders_of(b"confidential", tmp_path)
        node.start()
        await cluster.ready("n1")
        await cluster.ok("n1", "POST", "/v1/cluster/resume", {})
        assert await drain(cluster, "n1") == sent
    assert json.loads(await trimaran("recover", "--data", node.directory, "--json"))["shards"][0]["complete"]


async def until_logged(node, text):
    async def is_logged():
        return text in node.log.read_text()

    await eventually(is_logged, f"{node.name} logs {text!r}")


async def test_new_encrypted_cluster_refuses_a_node_without_a_key_in_every_shard_until_that_is_lifted(tmp_path):
    key_file = tmp_path / "keys"
    write_keys(key_file, [StorageKey()])
    ports = {name: ",".join(map(str, free_ports(2))) for name in ("n1", "n2", "n3")}
    cluster = Cluster(tmp_path, extra=(*SMALL, *LONG_TIMEOUTS))
    for name, node in cluster.nodes.items():
        node.environment = {"TRIMARAN_STORAGE_KEY": str(key_file), "TRIMARAN_SHARD_PORTS": ports[name]}
    async with cluster:
        url, node = ("--url", cluster.nodes["n1"].url), cluster.nodes["n3"]

        async def is_required():
            return (await cluster.ok("n1", "GET", "/v1/cluster/encryption"))["required_since"]

        await eventually(is_required, "the first leader has recorded that encryption is required")
        await trimaran("shards", "enable", "--yes", *url)
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        await send(cluster, "n1", "confidential")

        async def rebuild_without_key():
            """The layout survives, so the data replica starts without shard 0."""
            await trimaran("cluster", "may-stop", "n3", "--wait", "1m", "--ignore-missing-key", *url)
            await stop(node)
            for folder in node.directory.glob("shard-*"):
                shutil.rmtree(folder)
            node.log.write_text("")
            del node.environment["TRIMARAN_STORAGE_KEY"]
            node.start()
            await until_logged(node, '"peer": "n1.')
            await until_logged(node, "the cluster requires encryption, but n3 has no storage key")

            async def names_the_cause():
                return "requires encryption" in str(await cluster.call("n3", "GET", "/readyz?verbose=1"))

            await eventually(names_the_cause, "n3 names the cause")
            await send(cluster, "n1", "confidential")
            assert "replica connected" not in node.log.read_text()

        await rebuild_without_key()
        await stop(node)
        node.environment["TRIMARAN_STORAGE_KEY"] = str(key_file)
        node.start()
        await cluster.connected()
        await until_complete(cluster, key_file)
        assert not holders_of(b"confidential", tmp_path)

        key_file.unlink()
        assert "--ignore-missing-key" in await trimaran("cluster", "may-stop", "n3", *url, code=1)
        await rebuild_without_key()
        await trimaran("encryption", "require", "--off", *url)
        await cluster.connected()
        assert holders_of(b"confidential", node.directory)


async def test_empty_node_with_a_retired_storage_key_joins_after_the_remedy_that_the_others_show(tmp_path):
    key_file, own_file, old = tmp_path / "keys", tmp_path / "n3.keys", StorageKey()
    write_keys(key_file, [StorageKey(), old])
    cluster = Cluster(tmp_path, extra=(*SMALL, *LONG_TIMEOUTS))
    for node in cluster.nodes.values():
        node.environment = {"TRIMARAN_STORAGE_KEY": str(key_file)}
    async with cluster:
        url, node = ("--url", cluster.nodes["n1"].url), cluster.nodes["n3"]
        await trimaran("encryption", "remove-old-keys", str(key_file), "--wait", "1m", *url)
        await stop(node)
        shutil.rmtree(node.directory)
        write_keys(own_file, [old])
        node.environment["TRIMARAN_STORAGE_KEY"] = str(own_file)
        node.start()

        async def shows_the_remedy():
            shown = [await cluster.call("n1", "GET", path) for path in ("/v1/cluster/encryption", "/v1/problems")]
            return all("keep the retired one below it" in str(each) for each in shown)

        await eventually(shows_the_remedy, "n1 shows the remedy")
        await stop(node)
        own_file.write_text(key_file.read_text() + own_file.read_text())
        node.start()
        await cluster.connected()
        await until_complete(cluster, key_file)


async def test_seal_key_rotates_without_a_failed_request_and_the_old_one_then_admits_no_peer(tmp_path, monkeypatch):
    monkeypatch.setenv("TRIMARAN_ADMIN_KEY", key := f"TRIADMINADMINADMIN01:{'s' * 40}")
    monkeypatch.setenv("TRIMARAN_KEY", key)
    make(file := tmp_path / "seal.key")
    old, cluster = file.read_bytes(), Cluster(tmp_path, extra=(*SMALL, *LONG_TIMEOUTS))
    for name, node in cluster.nodes.items():
        node.argv[node.argv.index(str(file))] = str(shutil.copy(file, tmp_path / f"{name}.key"))
    async with cluster:
        cluster.http.headers["Authorization"] = basic(*key.split(":"))
        url, last = ("--url", cluster.nodes["n1"].url), cluster.nodes["n3"]
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})

        async def rotate():
            await stop(last)
            await trimaran("encryption", "new-key", file)
            for name in ("n1", "n2"):
                shutil.copy(file, tmp_path / f"{name}.key")
            assert "nothing was removed" in await trimaran("encryption", "remove-old-keys", file, *url, code=1)
            last.start()
            await cluster.connected()
            await until_reported(cluster, "seal-key-behind", "n1", "n2", "n3")
            shutil.copy(file, tmp_path / "n3.key")
            await trimaran("encryption", "remove-old-keys", file, "--wait", "1m", *url)

        rotating = asyncio.create_task(rotate())
        while not rotating.done():
            for name, other in (("n1", "n2"), ("n2", "n1")):
                created = await cluster.ok(name, "POST", "/v1/keys", {"roles": ["admin"]})
                own = basic(created["id"], created["secret"])
                await cluster.ok(other, "DELETE", f"/v1/keys/{created['id']}", Authorization=own)
            await asyncio.sleep(POLL_S)
        await rotating
        assert "is retired since" in await trimaran("encryption", "status", *url)

        async def distrust_the_old_key():
            files = [node.directory / "tls/ca.crt" for node in cluster.nodes.values()]
            return all(each.read_text().count("BEGIN") == 1 for each in files)

        await eventually(distrust_the_old_key, "the nodes trust only the new key")
        await stop(last)
        last.wipe()
        last.start()
        await cluster.ready("n3")  # an empty node whose file has both keys
        await stop(last)
        (tmp_path / "n3.key").write_bytes(old)
        last.log.write_text("")
        last.start()
        await until_logged(last, "cannot reach replica")
        await until_reported(cluster, "bare-majority", "n3")
        assert "replica connected" not in last.log.read_text()
        shutil.copy(file, tmp_path / "n3.key")
        await cluster.connected()
        await cluster.ok("n3", "GET", "/v1/queues/q")
