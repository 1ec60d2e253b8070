"""Neither a node nor the command of 0.4.0 takes a newer trust or grant for a wider one."""

import os
import signal
import subprocess

import pytest

from tests.api.keys import basic
from tests.processes.nodes import Cluster
from tests.releases.checkout import WORKING_TREE, checkout
from tests.releases.data.upgrade import stop
from tests.waiting import eventually
from trimaran.api.access import sealing
from trimaran.api.input.grants import read_trust

pytestmark = [pytest.mark.processes, pytest.mark.extended]

NARROW = {"roles": ["viewer"], "queues": ["queues/a"], "trusts": [read_trust("ci[a=1][b=2]")]}


async def test_narrow_keys_wait_for_the_upgrade_and_the_old_command_cannot_widen_them(tmp_path):
    def run(release, *arguments):
        variables = os.environ | release.environment | {"TRIMARAN_KEY": f"{key['id']}:{key['secret']}"}
        command = [*release.command, *arguments, "--url", cluster.nodes["n1"].url]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    async def upgrade(*names):
        await stop(cluster, signal.SIGTERM, *names)
        for name in names:
            WORKING_TREE.install(cluster.nodes[name])
            cluster.nodes[name].start()
        for name in names:
            await cluster.ready(name)

    async def is_finished():
        return run(WORKING_TREE, "cluster", "upgrade", "finish", "--yes").returncode == 0

    sealing.make(tmp_path / "seal.key")
    cluster, old = Cluster(tmp_path, 3, ("--seal-key", str(tmp_path / "seal.key"))), checkout("65c6116b")
    old.install(*cluster.nodes.values())
    async with cluster:
        key = await cluster.ok("n1", "POST", "/v1/keys", {"roles": ["admin"]})
        admin = {"Authorization": basic(key["id"], key["secret"])}
        await upgrade("n1")
        for *request, old_status in (
            ("POST", "/v1/keys", NARROW | {"trusts": []}, 400),
            ("POST", "/v1/keys", NARROW | {"queues": ["a"]}, 400),
            ("PATCH", f"/v1/keys/{key['id']}", {"note": "a"}, 405),
        ):
            assert (await cluster.call("n1", *request, **admin))[1]["type"] == "urn:trimaran:upgrade-not-finished"
            assert (await cluster.call("n2", *request, **admin))[0] == old_status
        await upgrade("n2", "n3")
        await eventually(is_finished, "the upgrade is finished")
        created = await cluster.ok("n1", "POST", "/v1/keys", NARROW, **admin)
        shown = run(old, "keys", "show", created["id"]).stdout.split()
        assert ("queues/a" in shown, shown[-1]) == (True, "ci:a*b=1*2")
        assert "not a wildcard" in run(old, "keys", "create", "--role", "viewer", "--trust", shown[-1]).stderr
