"""Data that three nodes of a release have stored opens whole in the working tree, with one state on every replica."""

import re
import signal

import pytest

from tests.backup.test_processes import trimaran
from tests.processes.nodes import Cluster
from tests.releases.checkout import RELEASES, WORKING_TREE, checkout, sample
from tests.releases.data import access, messages, routing, upgrade
from tests.releases.data.aws import Aws
from tests.releases.data.session import Session
from trimaran.storage.levels import LEVEL_SERVED

pytestmark = [pytest.mark.processes, pytest.mark.needs("git")]
QUEUES = (*messages.QUEUES, *routing.QUEUES, *access.QUEUES)


def cluster_of(release, directory):
    cluster = Cluster(directory)
    checkout(release).install(*cluster.nodes.values())
    return cluster


async def read_messages(api):
    return {queue: await api.messages(queue) for queue in QUEUES}


async def read_everything(api, aws):
    paths = (*messages.paths(), *routing.paths(), *access.paths())
    found = {path: await api(f"GET {path}") for path in paths}
    found["/v1/keys"].pop("silent", None)  # the nodes that are down
    for key in found["/v1/keys"]["keys"]:
        key.pop("last_used", None)  # these requests change it
    return found | await read_messages(api) | aws.read()


def losses(before, after, place=""):
    """Where `after` does not say what `before` said. Objects may have gained members."""
    if isinstance(before, dict) and isinstance(after, dict):
        return [loss for key in before for loss in losses(before[key], after.get(key, ...), f"{place} {key}")]
    if isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        return [loss for index, item in enumerate(before) for loss in losses(item, after[index], f"{place}[{index}]")]
    return [] if before == after else [f"{place}: was {before!r:.200}, is {after!r:.200}"]


@pytest.mark.parametrize("release", RELEASES)
async def test_stored_data_of_a_release_opens_whole_and_stays_usable(release, tmp_path):
    async with cluster_of(release, tmp_path) as cluster:
        api = Session(cluster, "n1")
        await messages.create_queues(api)
        await cluster.same_digest()
        await upgrade.stop(cluster, signal.SIGKILL, "n3")
        await routing.store(api)
        leased = await messages.store(api)
        kept = await access.store(api)
        aws = Aws(cluster.nodes["n1"].url, api.key)
        aws.store()
        before = await read_everything(api, aws)
        acknowledged = await upgrade.stop_under_load(api, signal.SIGKILL, "n1", "n2")

        await upgrade.start_working_tree(cluster)
        assert (await api("GET /v1/cluster"))["level"] == LEVEL_SERVED
        assert losses(before, await read_everything(api, aws)) == []
        await upgrade.finish(api)
        assert losses(before, await read_everything(api, aws)) == []
        await upgrade.check_load(api, acknowledged)
        await routing.check_and_stop_the_running_schedule(api)
        await messages.check_deduplication(api)
        stored = await read_messages(api)
        async for leader in upgrade.each_as_leader(api):
            assert losses(stored, await read_messages(api)) == [], f"while {leader} leads"

        aws.resume()
        await messages.resume(api, leased)
        await routing.resume(api)
        await access.resume(api, kept)
        await upgrade.check_replicas(cluster)


@pytest.mark.extended
@pytest.mark.parametrize("release", sample([*RELEASES], 0))
async def test_copy_of_a_killed_node_of_a_release_is_recovered_whole(release, tmp_path):
    """Such a copy is the only backup that the two oldest releases have."""
    async with cluster_of(release, tmp_path) as cluster:
        api = Session(cluster, await cluster.leader())
        acknowledged = await upgrade.stop_under_load(api, signal.SIGKILL, *cluster.nodes)
        for lost in {*cluster.nodes} - {api.node}:
            cluster.nodes.pop(lost).wipe()
        data = cluster.nodes[api.node].directory
        if RELEASES[release].store_format == 2:  # only a node converts that format
            assert "start the node once" in await trimaran("recover", "--data", data, code=1)
            cluster.nodes[api.node].log.write_text("")
            upgrade.start(cluster, WORKING_TREE)
            await api.until("GET /healthz", lambda _: "shard started" in cluster.nodes[api.node].log.read_text())
            await upgrade.stop(cluster, signal.SIGTERM, api.node)
        [cluster_id] = re.findall(r"cluster +(\w+)", await trimaran("recover", "--data", data))
        await trimaran("recover", "--data", data, "--force", "--confirm", cluster_id)
        await upgrade.start_working_tree(cluster)
        await upgrade.check_load(api, acknowledged)
        await upgrade.check_raises(api)


@pytest.mark.extended
async def test_migration_does_not_double_a_duplicate_that_a_stopped_node_missed(tmp_path):
    """Later rules hash contents differently, so n3 must not apply the entries that it missed by those rules."""
    async with cluster_of("4dba0a8", tmp_path) as cluster:
        api = Session(cluster, "n1")

        async def pay(number):
            [sent] = await api.send("q.fifo", {"body": f"pay {number}", "group": "a"})
            return sent["message_id"], sent.get("duplicate", False)

        await api("PUT /v1/queues/q.fifo", upgrade.CONTENT_FIFO)
        assert await pay(1) == (1, False)
        await cluster.same_digest()
        await upgrade.stop(cluster, signal.SIGTERM, "n3")
        assert [await pay(number) for number in (1, 2, 3)] == [(1, True), (2, False), (3, False)]
        acknowledged = await upgrade.stop_under_load(api, signal.SIGTERM, "n1", "n2")

        await upgrade.start_working_tree(cluster)
        async for leader in upgrade.each_as_leader(api):
            found = [(message["message_id"], message["body"]) for message in await api.messages("q.fifo")]
            assert found == [(1, "pay 1"), (2, "pay 2"), (3, "pay 3")], f"while {leader} leads"
            await upgrade.check_load(api, acknowledged)
        assert await pay(1) == (1, True)
        await upgrade.check_replicas(cluster)
