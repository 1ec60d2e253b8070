"""Nodes that create the first admin key and apply a definitions file when they start."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest

from tests.processes.nodes import Cluster
from tests.waiting import eventually
from trimaran.api.access.sealing import make
from trimaran.cli.main import run

pytestmark = pytest.mark.processes
ID, SECRET = "LOCALDEVELOPMENT", "only-for-development"
ADMIN = aiohttp.encode_basic_auth(ID, SECRET)


@pytest.fixture(autouse=True)
def admin_key(monkeypatch):
    monkeypatch.setenv("TRIMARAN_ADMIN_KEY", f"{ID}:{SECRET}")


async def key_ids(cluster, name, authorization=ADMIN):
    return [key["id"] for key in (await cluster.ok(name, "GET", "/v1/keys", Authorization=authorization))["keys"]]


async def problems(cluster):
    found = await cluster.ok("n1", "GET", "/v1/problems", Authorization=ADMIN)
    return [each["code"] for each in found["problems"]]


async def restart(cluster, *names):
    for name in names:
        cluster.nodes[name].kill()
        cluster.nodes[name].start()
    await cluster.ready(*names)


@pytest.mark.extended
async def test_first_key_is_required_from_the_first_request_on(tmp_path):
    """One node of three cannot store the key, and a caller on its own machine must need it nevertheless."""
    cluster = Cluster(tmp_path)
    async with aiohttp.ClientSession() as cluster.http:
        try:
            cluster.nodes["n1"].start()

            async def anonymous_status(path):
                return (await cluster.call("n1", "GET", path))[0]

            assert await eventually(lambda: anonymous_status("/v1/cluster"), "n1 responds") == 401
            assert await asyncio.to_thread(run, ["ready", "--url", cluster.nodes["n1"].url]) == 1

            async def shows_cluster():
                return (await cluster.call("n1", "GET", "/v1/cluster", Authorization=ADMIN))[0] == 200

            await eventually(shows_cluster, "the key shows why there is no leader")
            assert "queues-unknown" in await problems(cluster)
            status, _ = await cluster.call("n1", "GET", "/v1/audit", Authorization=ADMIN)
            assert status == 503, "an empty node cannot tell whether the key was revoked"
            early = asyncio.create_task(anonymous_status("/v1/queues"))
            cluster.nodes["n2"].start()
            cluster.nodes["n3"].start()
            assert await early in (401, 503)
            assert await asyncio.to_thread(run, ["ready", "--wait", "90s", "--url", cluster.nodes["n3"].url]) == 0
            await cluster.ready("n1", "n2")
            assert [await key_ids(cluster, name) for name in cluster.nodes] == [[ID]] * 3
            for node in cluster.nodes.values():
                arguments = b"".join(Path(f"/proc/{pid}/cmdline").read_bytes() for pid in node.children())
                assert SECRET.encode() not in arguments + node.log.read_bytes()
        finally:
            for node in cluster.nodes.values():
                node.kill()


@pytest.mark.extended
async def test_first_key_stays_revoked_while_another_key_exists(tmp_path):
    async with Cluster(tmp_path, count=1) as cluster:
        made = await cluster.ok("n1", "POST", "/v1/keys", {"roles": ["admin"]}, Authorization=ADMIN)
        other = aiohttp.encode_basic_auth(made["id"], made["secret"])
        await cluster.ok("n1", "DELETE", f"/v1/keys/{ID}", Authorization=other)
        await restart(cluster, "n1")
        assert await key_ids(cluster, "n1", other) == [made["id"]]
        status, refusal = await cluster.call("n1", "GET", "/v1/keys", Authorization=ADMIN)
        assert (status, "this cluster has others" in refusal["detail"]) == (401, True)
        guess = aiohttp.encode_basic_auth(ID, "wrong")
        assert "configured" not in (await cluster.call("n1", "GET", "/v1/keys", Authorization=guess))[1]["detail"]
        assert (await cluster.call("n1", "DELETE", f"/v1/keys/{made['id']}", Authorization=other))[0] == 409


@pytest.mark.extended
async def test_first_key_does_not_hide_that_a_new_node_has_the_wrong_seal_key(tmp_path):
    cluster = Cluster(tmp_path)
    make(tmp_path / "wrong.key")
    cluster.nodes["n1"].argv[cluster.nodes["n1"].argv.index("--seal-key") + 1] = str(tmp_path / "wrong.key")

    async def has_noticed():
        return "wrong seal key: not ready" in cluster.nodes["n1"].log.read_text()

    try:
        for node in cluster.nodes.values():
            node.start()
        await eventually(has_noticed, "n1 notices that it is outvoted")
    finally:
        for node in cluster.nodes.values():
            node.kill()


@pytest.mark.extended
async def test_nodes_are_ready_only_when_they_have_applied_their_definitions(tmp_path):
    (file := tmp_path / "queues.toml").write_text("".join(f"[queues.q{number}]\n" for number in range(200)))
    async with Cluster(tmp_path, extra=("--apply", str(file), "--gateways", "2")) as cluster:
        assert len((await cluster.ok("n1", "GET", "/v1/queues", Authorization=ADMIN))["queues"]) == 200
        for node in cluster.nodes.values():
            assert "definitions applied" in node.log.read_text()
        assert not [code for code in await problems(cluster) if code.startswith("definitions")]


@pytest.mark.extended
async def test_node_serves_and_keeps_its_messages_if_its_definitions_would_drop_them(tmp_path):
    (file := tmp_path / "queues.toml").write_text("[queues.orders]\n")
    async with Cluster(tmp_path, count=1, extra=("--apply", str(file))) as cluster:
        await cluster.ok("n1", "POST", "/v1/queues/orders/messages", {"body": "kept"}, Authorization=ADMIN)
        file.write_text('[queues.orders]\ndelete_unused_after = "1h"\n')
        await restart(cluster, "n1")
        assert "definitions-not-applied" in await problems(cluster)
        assert await asyncio.to_thread(run, ["ready", "--url", cluster.nodes["n1"].url]) == 1
        assert "Add --yes" in cluster.nodes["n1"].log.read_text()
        assert (await cluster.ok("n1", "GET", "/v1/queues/orders", Authorization=ADMIN))["ready"] == 1


@pytest.mark.skipif(os.geteuid() != 0, reason="a PID namespace needs root")
def test_sigterm_stops_a_starting_node_that_is_the_first_process(tmp_path):
    os.mkfifo(settings := tmp_path / "node.toml")
    command = ["unshare", "--pid", "--kill-child", Path(sys.executable).with_name("trimaran"), "serve", "--config"]
    with subprocess.Popen([*command, settings]) as outer:
        try:
            # The node has begun to read its settings, and waits for them.
            with settings.open("w"):
                os.kill(int(Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text()), signal.SIGTERM)
                assert outer.wait(30) == 128 + signal.SIGTERM
        finally:
            outer.kill()
