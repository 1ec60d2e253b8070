"""The steps of an upgrade with all nodes stopped, and what must hold afterwards."""

import asyncio
import hashlib
import itertools
import signal

from tests.backup.sharded import open_replica
from tests.releases.checkout import WORKING_TREE
from tests.releases.data.session import HOUR_MS
from tests.waiting import POLL_S, WAIT_TIMEOUT_S, eventually
from trimaran.cluster.replica.shards.layout import stored_replicas
from trimaran.storage.levels import LEVEL_MAX, LEVEL_SERVED, read_level

CONTENT_FIFO = {"fifo": True, "dedup_by": "content", "dedup_window_ms": HOUR_MS}
SENDERS = 4


async def stop(cluster, number, *names):
    """Send a signal to the nodes at once, and wait until they have ended."""
    for name in names:
        if number == signal.SIGKILL:
            cluster.nodes[name].signal(number)
        else:
            cluster.nodes[name].process.send_signal(number)  # The supervisor stops its children in order.
    for name in names:
        await asyncio.to_thread(cluster.nodes[name].process.wait, WAIT_TIMEOUT_S)
        cluster.nodes[name].kill()


async def stop_under_load(api, number, *names):
    """Stop nodes while clients send to `load.fifo`. Returns the id of each body whose send was acknowledged."""
    await api("PUT /v1/queues/load.fifo", CONTENT_FIFO)
    acknowledged = {}

    async def send(group):
        for body in (f"{group} {count}" for count in itertools.count()):
            status, response = await api.attempt("POST /v1/queues/load.fifo/messages", {"body": body, "group": group})
            if status == 201:
                acknowledged[body] = response["messages"][0]["message_id"]
            else:
                await asyncio.sleep(POLL_S)

    async def is_busy():
        return len(acknowledged) >= 100

    async with asyncio.TaskGroup() as group:
        senders = [group.create_task(send(f"sender-{each}")) for each in range(SENDERS)]
        await eventually(is_busy, "100 sends are acknowledged")
        await stop(api.cluster, number, *names)
        for sender in senders:
            sender.cancel()
    return acknowledged


def start(cluster, release, *names, patch=""):
    """Start the given nodes, or all, on a release."""
    for name in names or cluster.nodes:
        release.install(cluster.nodes[name], patch=patch)
        cluster.nodes[name].start()


async def start_working_tree(cluster):
    start(cluster, WORKING_TREE)
    await cluster.connected()


async def finish(api):
    """Raise the level, as soon as the leader has heard from every node that it can."""

    async def is_accepted():
        status, response = await api.request("PUT /v1/cluster/level", {"level": LEVEL_MAX})
        assert status == 200 or response["type"] == "urn:trimaran:members-not-ready", response
        return status == 200

    await eventually(is_accepted, "the level is raised")
    await api.until("GET /v1/cluster", lambda status: status["level"] == LEVEL_MAX)


async def check_stored_levels(cluster, level):
    """Stop all nodes, and read the level from the store of every replica."""
    await stop(cluster, signal.SIGTERM, *cluster.nodes)
    for name, node in cluster.nodes.items():
        for replica in (name, *stored_replicas(node.directory, name)):
            with open_replica(node.directory, replica) as store:
                assert read_level(store) == level, replica


async def check_raises(api):
    """Every replica has reached the served level by itself, and then `finish` takes it to the newest one."""
    cluster = api.cluster

    async def are_all_raised():
        return all(
            node.log.read_text().count(f'"to_level": {LEVEL_MAX}') > len(stored_replicas(node.directory, name))
            for name, node in cluster.nodes.items()
        )

    await check_replicas(cluster)
    await check_stored_levels(cluster, LEVEL_SERVED)
    for node in cluster.nodes.values():
        node.start()
    await cluster.connected()
    await finish(api)
    await eventually(are_all_raised, "every replica has applied the raise")
    await check_replicas(cluster)
    await check_stored_levels(cluster, LEVEL_MAX)


def stored_bytes(directory):
    """A digest of each file of a node's stores."""
    files = [path for path in directory.glob("shard-*/**/*") if path.is_file() and "lock" not in path.name]
    assert files
    digests = {}
    for path in files:
        with path.open("rb") as file:
            digests[path] = hashlib.file_digest(file, "sha1").hexdigest()
    return digests


async def check_load(api, acknowledged):
    messages = await api.messages("load.fifo")
    stored = {message["body"]: message["message_id"] for message in messages}
    assert len(stored) == len(messages), "a message is stored twice"
    assert {body: stored.get(body) for body in acknowledged} == acknowledged


async def check_replicas(cluster):
    """All replicas have one state, and none got there by being declared damaged."""
    for shard, digests in (await cluster.digests()).items():
        assert len({*digests.values()}) == 1, f"the states of shard {shard} differ: {digests}"
    for node in cluster.nodes.values():
        assert '"critical"' not in node.log.read_text(), f"see {node.log}"


async def each_as_leader(api):
    """Make every node the leader in turn, and yield its name. `api` then talks to that node."""
    cluster = api.cluster
    first = await cluster.leader()
    for target in sorted(cluster.nodes, key=lambda name: name != first):
        for _ in range(5):
            if (leader := await cluster.leader()) == target:
                break
            # The third node misses a write, which leaves the target as the only possible successor.
            [third] = {*cluster.nodes} - {leader, target}
            api.node = target
            await stop(cluster, signal.SIGKILL, third)
            await api("PUT /v1/producers/elections", {"name": target})
            await stop(cluster, signal.SIGTERM, leader)
            for name in (third, leader):
                cluster.nodes[name].start()
            await cluster.connected()
        assert await cluster.leader() == target
        api.node = target
        yield target
