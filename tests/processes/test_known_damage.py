"""Real nodes with a data shard: empty bodies are no damage, and a message damaged on every node harms no other."""

import asyncio
import json

import pytest

from tests.backup.test_processes import config_of, trimaran
from tests.cluster.replica.damage import flip
from tests.processes.test_resync import QUICK_SCRUB, command
from tests.releases.data.session import Session, bodies
from tests.shards.cluster import ShardedCluster
from tests.waiting import eventually
from trimaran.storage.queries.deliveries import GARBLED

pytestmark = [pytest.mark.processes, pytest.mark.extended]

LARGE, MARK = "x" * 5000, "a body that is found nowhere else"


async def problems(api):
    return [each for each in (await api("GET /v1/problems"))["problems"] if each["severity"] != "note"]


async def keep_only_empty_bodies(api, queue, **nack):
    received = await api.receive(queue)
    await api.settle("ack", queue, *(message for message in received if message["body"]))
    await api.settle("nack", queue, *(message for message in received if not message["body"]), **nack)


async def test_message_damaged_on_every_node_is_one_problem_and_blocks_no_backup(tmp_path):
    backups = (tmp_path / "backups", "--plain")
    async with ShardedCluster(tmp_path, extra=QUICK_SCRUB) as cluster:
        api, n1 = Session(cluster, "n1"), cluster.nodes["n1"]
        for queue in ("jobs", "mail", "mail-dead"):
            await api(f"PUT /v1/queues/{queue}", {})
        await cluster.change("enable")
        await cluster.healthy()
        await api.send("jobs", "before", MARK, "after")
        await cluster.digests()
        for node in cluster.nodes.values():
            (directory,) = node.directory.glob("shard-1.*")
            flip(directory, MARK.encode())

        async def is_known_everywhere():
            await api.attempt("POST /v1/cluster/scrub")
            replicas = (await api("GET /v1/cluster"))["shards"][1]["replicas"]
            return [(each["scrub"] or {}).get("damaged_messages") for each in replicas] == [1] * 3

        async def has_one_problem():
            return [each["code"] for each in await problems(api)] == ["known-damage"]

        await eventually(is_known_everywhere, "every replica has salvaged the entry")
        await cluster.healthy()
        await eventually(has_one_problem, "there is exactly one problem")
        code, output = await command(n1, "doctor")
        assert (code, "1 message is damaged on every replica" in output) == (1, True), output

        # Empty bodies are published, dead-lettered and redriven while their neighbours leave, and then change shards.
        await api("PUT /v1/queues/mail", {"dead_letter_queue": "mail-dead"})
        await api("PUT /v1/topics/mail", {})
        await api("PUT /v1/topics/mail/subscriptions/mail", {"queue": "mail"})
        batch = [{"body": body} for body in ("", LARGE, "", "y", LARGE, "")]
        await api("POST /v1/topics/mail/messages", {"messages": batch})
        await api.send("mail", *batch)
        await keep_only_empty_bodies(api, "mail", give_up=True)
        await api("POST /v1/queues/mail-dead/redrive", {})
        await api.until("GET /v1/queues/mail-dead/redrive/1", lambda task: task["state"] == "done")
        await cluster.change("split", shard=1, patterns=["mail*"])
        await cluster.healthy()
        configs = [config_of(cluster, node) for node in cluster.nodes.values()]
        await trimaran("backup", "run", *backups, "--config", configs[0])

        assert bodies(await api.receive("jobs")) == ["before", "after"]
        await api.until("GET /v1/queues/jobs/messages/2", lambda message: GARBLED in json.dumps(message))
        assert (await api("GET /v1/queues/jobs/messages/2"))["damaged"]
        await api("DELETE /v1/queues/jobs/messages/2")

        async def has_no_damage():
            return "known-damage" not in [each["code"] for each in await problems(api)]

        await eventually(has_no_damage, "the problem has ended")
        for node in cluster.nodes.values():
            assert node.log.read_text().count("the store is damaged") == 1
            node.kill()
            node.wipe()

        first = json.loads(await trimaran("backup", "restore", *backups, "--config", configs[0], "--json"))
        same = ("backup", "restore", *backups, "--restore-id", first["restore_id"], "--config")
        await asyncio.gather(*(trimaran(*same, config) for config in configs[1:]))
        for node in cluster.nodes.values():
            node.start()
        await cluster.healthy()
        await trimaran("cluster", "resume", "--yes", "--url", n1.url)
        assert bodies(await api.receive("jobs")) == ["before", "after"]
        assert bodies(await api.receive("mail")) == [""] * 6
        assert (await command(n1, "scrub"))[0] == 0
