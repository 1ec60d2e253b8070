"""A minority of new nodes does not join nodes of an outdated release, says what to do, and can go back."""

import signal

import pytest

from tests.golden.sharded import WITH_SHARDS
from tests.releases.checkout import OUTDATED, WORKING_TREE, checkout, sample
from tests.releases.data import upgrade
from tests.releases.data.session import Session, bodies
from tests.releases.rolling import RollingCluster
from tests.waiting import eventually
from trimaran.storage.levels import LAST_RELEASE

pytestmark = [pytest.mark.processes, pytest.mark.extended]

REMEDIES = ("stop all nodes", f"upgrade every node to {LAST_RELEASE} first")
CASES = [(OUTDATED[-1], 5), *((release, 3) for release in OUTDATED[1:])]
"""Not the oldest release: a node converts its store at the start, before it meets the others."""


@pytest.mark.parametrize(("release", "count"), sample(CASES, 0))
async def test_new_nodes_among_outdated_ones_name_the_remedies_and_can_go_back(release, count, tmp_path):
    """Of five nodes, the two new ones are a majority of the data shard. They must not raise its level."""
    old, new = checkout(release), ["n1", "n2"][: count // 2]
    async with RollingCluster(tmp_path, old, count) as cluster:
        api, sent = Session(cluster, "n3"), ["before"]
        await api("PUT /v1/queues/q", {})
        if release in WITH_SHARDS:
            await cluster.change("enable", nodes=["n1", "n2", "n3"])
            await cluster.healthy()
        await api.send("q", *sent)
        await upgrade.stop(cluster, signal.SIGKILL, *new)
        for name in new:
            cluster.nodes[name].log.write_text("")
        upgrade.start(cluster, WORKING_TREE, *new)
        for name in new:
            await check_explains(cluster, name)
        if len(new) == 1:
            await api.send("q", "meanwhile")
            sent.append("meanwhile")
        else:
            await eventually(lambda: leads_data_shard(cluster, new), "the new nodes elect the data shard's leader")

        await upgrade.stop(cluster, signal.SIGTERM, *new)
        upgrade.start(cluster, old, *new)
        await cluster.connected()
        await upgrade.check_replicas(cluster)
        await upgrade.stop(cluster, signal.SIGKILL, "n3")
        assert bodies(await Session(cluster, "n1").receive("q")) == sent


async def leads_data_shard(cluster, names):
    lines = [line for name in names for line in cluster.nodes[name].log.read_text().splitlines()]
    return any(f'"leader": "{name}.1.' in line for name in names for line in lines)


async def check_explains(cluster, name):
    for remedy in REMEDIES:
        await cluster.logged(name, remedy)

    async def is_explained():
        status, health = await cluster.call(name, "GET", "/readyz?verbose=1")
        assert status in (0, 503)
        return all(remedy in str(health) for remedy in REMEDIES)

    await eventually(is_explained, f"/readyz of {name} names the remedies")
    for purpose in ("startup", "rollout"):
        assert (await cluster.call(name, "GET", f"/readyz?for={purpose}"))[0] == 503
    doctor = await cluster.command(name, "doctor")
    text = " ".join(doctor.output.lower().split())
    assert (doctor.code, "stop all nodes" in text, LAST_RELEASE in text) == (1, True, True), doctor.output
