"""Push on real nodes: kills and splits under load, AWS's validator, and the newcomer's page."""

import asyncio
import itertools
import json
import os
import re
import signal
import ssl
import subprocess
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path

import aiohttp
import boto3
import pytest
from standardwebhooks import Webhook

from tests.api.test_https import Place
from tests.clients import npm
from tests.manual.pages import ROOT, code_blocks
from tests.processes.nodes import LONG_TIMEOUTS, Cluster, free_ports
from tests.push.receiver import receiver
from tests.push.simulation import rest
from tests.shards.cluster import ShardedCluster
from tests.waiting import eventually
from trimaran.node.certificates import CA_CERT

pytestmark = [pytest.mark.extended, pytest.mark.processes]
ALLOW = ("--push-allow", "loopback")
QUEUES, GROUPS = ("mail", "shop"), 8


async def test_kills_and_splits_lose_nothing_and_keep_groups_in_order(tmp_path, hook):
    accepted, sent, secrets, stopping = defaultdict(list), {}, {}, asyncio.Event()
    responses = itertools.count(1)

    async def respond(request, post):
        queue = post.headers["trimaran-queue"]
        group, number = Webhook(secrets[queue]).verify(post.body, dict(post.headers))
        if next(responses) % 17 == 0:
            return 500
        accepted[queue, group].append(number)
        await rest(0.5)  # every group nearly always has a request in flight, at a small cost
        return 200

    async def produce(queue):
        for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
            batch = [{"body": json.dumps([group, number]), "group": str(group)} for group in range(GROUPS)]
            await eventually(partial(is_sent, queue, batch, f"{queue}{number}"), "a send succeeds")
            sent[queue] = number + 1
            await eventually(partial(has_reached, {queue: number - 5}), "the backlog is short")

    async def is_sent(queue, batch, key):
        path = f"/v1/queues/{queue}/messages"
        return (await cluster.call(next(names), "POST", path, {"messages": batch}, Idempotency_Key=key))[0] in (
            200,
            201,
        )

    async def has_reached(counts):
        return all(len(set(accepted[queue, group])) >= counts[queue] for queue in counts for group in range(GROUPS))

    async def progress():
        await eventually(
            partial(has_reached, {queue: sent.get(queue, 0) + 1 for queue in QUEUES}), "deliveries continue"
        )

    hook.respond = respond
    async with ShardedCluster(tmp_path, extra=ALLOW) as cluster, asyncio.TaskGroup() as tasks:
        names = itertools.cycle(cluster.nodes)
        for queue in QUEUES:
            await cluster.ok("n1", "PUT", f"/v1/queues/{queue}", {"fifo": True, "backoff": {"base_ms": 10}})
            secrets[queue] = (
                await cluster.ok("n1", "PUT", f"/v1/queues/{queue}/push", {"url": hook.url, "timeout_ms": 3000})
            )["secret"]
        producers = [tasks.create_task(produce(queue)) for queue in QUEUES]
        await progress()
        leader = cluster.nodes[await cluster.leader()]
        os.kill(leader.pusher(), signal.SIGKILL)
        await progress()
        assert leader.process.poll() is None
        await cluster.change("enable", nodes=list(cluster.nodes))
        await progress()
        await cluster.change("split", patterns=["shop"])
        await cluster.healthy()
        leader = cluster.nodes[await cluster.leader(shard=2)]
        await asyncio.to_thread(leader.kill)
        await progress()
        leader.start()
        await cluster.healthy()
        await cluster.restart(await cluster.leader(shard=2))
        stopping.set()
        await asyncio.gather(*producers)
        await eventually(partial(has_reached, sent), "everything is delivered")
        assert [each["queue"] for each in (await cluster.ok("n2", "GET", "/v1/push-targets"))["push_targets"]] == [
            *QUEUES
        ]
        assert all(len(set(each.values())) == 1 for each in (await cluster.digests()).values())
    for (queue, _), numbers in accepted.items():
        assert [number for number, _ in itertools.groupby(numbers)] == list(range(sent[queue]))
    assert not re.findall(
        r".*(?:unexpected error|did not stop in time).*",
        "".join(each.log.read_text() for each in cluster.nodes.values()),
    )


async def test_frozen_pusher_is_replaced_and_the_others_are_not(tmp_path, hook):
    async with Cluster(tmp_path, extra=(*ALLOW, *LONG_TIMEOUTS)) as cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/jobs", {})
        await cluster.ok("n1", "PUT", "/v1/queues/jobs/push", {"url": hook.url})
        await cluster.ok("n1", "POST", "/v1/queues/jobs/messages", {"body": "before"})
        await hook.wait_for(1)
        leader, pushers = await cluster.leader(), {name: node.pusher() for name, node in cluster.nodes.items()}
        os.kill(pushers[leader], signal.SIGSTOP)
        await cluster.ok("n1", "POST", "/v1/queues/jobs/messages", {"body": "after"})
        await hook.wait_for(2)
        assert [name for name, node in cluster.nodes.items() if node.pusher() != pushers[name]] == [leader]


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.extended)])
async def test_stopping_node_finishes_a_request_that_outlasts_its_request_timeout(tmp_path, hook, size):
    release = asyncio.Event()

    async def respond(*_):
        await release.wait()
        return 200

    async def succeeds(method, path, body):
        return (await cluster.call("n1", method, f"/v1/queues/jobs{path}", body))[0] in (200, 201)

    async def is_empty():
        return not any((await cluster.counts(leader.name, "jobs")).values())

    hook.respond = respond
    flags = (*ALLOW, *LONG_TIMEOUTS[:4], "--request-timeout-ms", "2000", "--push-drain-ms", "90000")
    async with Cluster(tmp_path, size, flags) as cluster:
        await eventually(partial(succeeds, "PUT", "", {"fifo": True}), "the queue exists")
        await eventually(partial(succeeds, "PUT", "/push", {"url": hook.url, "timeout_ms": 1_800_000}), "it is pushed")
        await eventually(
            partial(succeeds, "POST", "/messages", {"body": "long", "group": "g", "dedup_id": "1"}), "sent"
        )
        await hook.wait_for(1)
        leader = cluster.nodes[await cluster.leader()]
        leader.process.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            await asyncio.to_thread(leader.process.wait, 5)
        if size == 1:
            await cluster.ready("n1")
            await eventually(partial(succeeds, "PATCH", "", {"history_ms": 1000}), "the only node still serves", 20)
        release.set()
        assert await asyncio.to_thread(leader.process.wait, 60) == 0
        leader.start()
        await cluster.connected()
        await eventually(is_empty, "the message is acked", 30)
    assert len(hook.posts) == 1


async def test_own_ports_are_refused_and_different_allow_lists_are_reported(tmp_path, hook):
    async def reports(code):
        return code in str(await cluster.ok("n1", "GET", "/v1/problems"))

    async def refuses(url):
        return "own ports" in str(await cluster.call("n1", "PUT", "/v1/queues/jobs/push", {"url": url}))

    cluster = Cluster(tmp_path, extra=LONG_TIMEOUTS)
    cluster.nodes["n1"].argv += (*ALLOW, "--push-response-bytes", "100")
    async with cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/jobs", {})
        await eventually(partial(reports, "push-allow-differs"), "the difference is reported")
        assert await reports("push-options-differ")
        await cluster.ok("n1", "PUT", "/v1/queues/jobs/push", {"url": hook.url})
        await eventually(partial(reports, "Push is off on n2, n3"), "the nodes are named")
        for each in cluster.nodes.values():
            await eventually(partial(refuses, each.url), "the HTTP port is refused")
            assert await refuses(f"http://{each.raft}")
        assert [each.pusher() is not None for each in cluster.nodes.values()] == [True, False, False]


async def test_validator_of_aws_accepts_https_deliveries_to_a_boto3_subscription(tmp_path, monkeypatch):
    npm.need()
    place, tls = Place(tmp_path / "ca"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(place.cert, place.key)
    for variable in ("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"):
        monkeypatch.setenv(variable, str(place.directory / CA_CERT))

    async def forward(request, post):
        async with aiohttp.request("GET", url + post.target) as response:
            return aiohttp.web.Response(status=response.status, body=await response.read())

    async with (
        receiver(forward, tls) as proxy,
        receiver(tls=tls) as hook,
        Cluster(tmp_path, 1, (*ALLOW, *LONG_TIMEOUTS, "--public-url", proxy.url)) as cluster,
    ):
        url = cluster.nodes["n1"].url
        sns = boto3.client("sns", "eu-west-1", endpoint_url=url, aws_access_key_id="any", aws_secret_access_key="any")
        for version in (1, 2):
            topic = sns.create_topic(Name=f"v{version}", Attributes={"SignatureVersion": str(version)})["TopicArn"]
            sns.subscribe(TopicArn=topic, Protocol="https", Endpoint=hook.url)
            asked = await hook.wait_for(2 * version - 1)
            async with cluster.http.get(asked.json["SubscribeURL"], ssl=place.tls_context()) as response:
                assert topic in await response.text()
            sns.publish(TopicArn=topic, Subject="Grüße", Message='two\n"lines" 🚢')
            await hook.wait_for(2 * version)
        bodies = [each.body.decode() for each in hook.posts]
        bodies.append(bodies[0].replace("&Token=", "&Token=0"))
        async with npm.story(tmp_path / "js.log", ("any", "any"), "validate.mjs", proxy.url[8:], *bodies) as story:
            output, _ = await asyncio.wait_for(story.communicate(), 60)
    assert json.loads(output) == ["valid"] * 4 + ["The message signature is invalid."]


async def test_push_guide_shows_the_output_and_the_request_of_its_commands(tmp_path, hook):
    page = (ROOT / "docs/use/push.md").read_text().replace("http://localhost:8000", hook.url)
    blocks = code_blocks(page)
    output, (request,) = blocks[1], (block for block in blocks if block.language == "http")
    script = "".join(block.text for block in blocks if block.language == "sh")
    async with Cluster(tmp_path, 1, (*ALLOW, *LONG_TIMEOUTS)) as cluster:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {"TRIMARAN_URL": cluster.nodes["n1"].url, "PATH": path, "HOME": str(tmp_path)}
        process = await asyncio.create_subprocess_exec(
            "sh", "-ec", script, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        printed = (await process.communicate())[0].decode()
        assert process.returncode == 0, printed
        await hook.wait_for(2)  # the message and the trial request
    assert re.sub(r"whsec_\S+", "whsec_…", printed).startswith(output.text)
    (post,) = (each for each in hook.posts if each.headers["trimaran-message-id"] == "1")
    start, *headers, _, body = request.text.splitlines()
    assert (f"POST {post.target}", post.body.decode()) == (start, body)
    for name, value in (header.split(": ") for header in headers):
        assert post.headers[name] == value or name.startswith("webhook-")


async def test_push_guide_endpoint_verifies_sent_and_scheduled_messages(tmp_path):
    (port,), log = free_ports(1), tmp_path / "hook.log"
    page = (ROOT / "docs/use/push.md").read_text().replace("8000", str(port))
    create, created, program, _, send, sent, verified, *_ = (block.text for block in code_blocks(page))

    def masked(output):
        return re.sub(r"whsec_\S+|\d+ ms|message \d", "…", output)

    async def shell(script):
        process = await asyncio.create_subprocess_exec(
            "sh", "-ec", script, env=environment, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
        assert process.returncode == 0, output
        return output.decode()

    async def has_printed(*texts):
        return all(text in log.read_text() for text in texts)

    async with Cluster(tmp_path, 1, (*ALLOW, *LONG_TIMEOUTS)) as cluster:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {"TRIMARAN_URL": cluster.nodes["n1"].url, "PATH": path, "HOME": str(tmp_path)}
        printed = await shell("exec 2>&1\n" + create)
        assert masked(printed) == masked(created)
        environment["WEBHOOK_SECRET"] = re.search(r"whsec_\S+", printed)[0]
        with log.open("w") as output:
            handler = await asyncio.create_subprocess_exec(
                sys.executable, "-uc", program, env=environment, stdout=output
            )
        try:
            await eventually(partial(has_printed, "Running on"), "the handler listens")
            assert masked(await shell(send)) == masked(sent)
            await shell("trimaran send mails 'one sloop'")
            await shell("""trimaran schedules set digest mails '{"subject": "Digest"}' --every 1s --overlap skip""")
            texts = (*verified.splitlines(), "one sloop", "Digest")
            await eventually(partial(has_printed, *texts), "all are verified")
        finally:
            handler.kill()
            await handler.wait()
