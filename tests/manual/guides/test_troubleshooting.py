"""Provokes the errors that docs/troubleshooting/symptoms.md quotes, on real nodes, and compares their texts."""

import asyncio
import os
import re
import shlex
import socket
import sys
from contextlib import asynccontextmanager, closing
from pathlib import Path
from urllib.parse import urlsplit

import boto3
import pytest
from celery import Celery

import trimaran.kombu  # noqa: F401
from tests.manual.guides.runner import blocks
from tests.manual.guides.transcripts import Terminal, is_shown
from tests.manual.pages import ROOT, code_blocks
from tests.processes.nodes import free_ports
from tests.processes.servers import listening
from tests.typescript.package import application
from tests.waiting import eventually_blocking
from trimaran import AsyncClient, Client, Unavailable
from trimaran.cli.main import run
from trimaran.tasks import App
from trimaran.testing import InMemoryCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.needs("curl")]
PAGE = "../troubleshooting/symptoms.md"
VARYING = {
    r"127\.0\.0\.1:\d+": "127.0.0.1:7700",
    r"TRI[A-Z0-9]{17}": "TRIABCDEFGHIJKLMNOPQ",
    r"within 0\.2 s": "within 60 s",
    r" \(reached max retries: 0\)": "",
}
"""What the page shows in place of the tests' addresses, keys and shortened retries."""
SHOP = """
from trimaran.tasks import App

app = App()

@app.task(queue="orders")
def ship(order: int) -> None: ...
"""


def raised(function, *arguments, **options):
    """Return the last line of the traceback of a call that fails."""
    try:
        function(*arguments, **options)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return pytest.fail("the call succeeded")


def python(url, body="x", **options):
    with Client(url, **{"retry_timeout": 0.2} | options) as client:
        return raised(client.queue("orders").send, body)


def sqs(url, key="any:any", **options):
    key_id, secret = key.split(":")
    credentials = {"aws_access_key_id": key_id, "aws_secret_access_key": secret}
    client = boto3.client("sqs", endpoint_url=url, **credentials | options)
    return raised(client.send_message, QueueUrl=f"{url}/000000000000/orders", MessageBody="x")


def celery(url):
    with Celery(broker=url.replace("http", "trimaran"), set_as_current=False) as app:
        app.conf.broker_transport_options = {"max_retries": 0}
        return raised(app.send_task, "work", retry=False)


def typescript(url, folder):
    program = """import { Client } from "trimaran";
    await new Client({ retryTimeoutMs: 0 }).queue("orders").send("x").catch((error) => console.log(String(error)));"""
    return Terminal(url, folder).run(f"cd {application()} && node --input-type=module -e {shlex.quote(program)}")


def command(url, folder, **variables):
    return Terminal(url, folder).run("trimaran send orders x", **variables)


def curl(url, folder, flags="""--json '{"body": "x"}'"""):
    return Terminal(url, folder).run(f"curl {url}/v1/queues/orders/messages {flags}")


def serving(folder, port, *flags):
    flags = ("serve", "--data", f"{folder}/data", "--http", f"127.0.0.1:{port}", *flags)
    return listening(Path(sys.executable).with_name("trimaran"), port, {"PATH": os.environ["PATH"]}, folder, *flags)


def compare(heading, *outputs, of_typescript=False):
    """Check that each message under the heading is in one of the outputs. A comment line precedes each message."""
    for pattern, replacement in VARYING.items():
        outputs = [re.sub(pattern, replacement, output) for output in outputs]
    (block,) = blocks(PAGE, "text", heading)
    labelled = re.findall(r"^# (.*)\n((?:[^#].*\n)+)", block, re.MULTILINE)
    quotes = [quote for label, quote in labelled if (label == "TypeScript") == of_typescript]
    assert quotes
    for quote in quotes:
        assert any(is_shown(quote, output, whole=False) for output in outputs), "\n".join([quote, *outputs])


@pytest.fixture(autouse=True)
def one_attempt(monkeypatch):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")


@pytest.fixture
def closed_url():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture(scope="module")
def https_url(tmp_path_factory):
    folder, (port,) = tmp_path_factory.mktemp("https"), free_ports(1)
    certs = folder / "certs"
    assert not run(["certs", "init", "--dir", str(certs)])
    assert not run(["certs", "issue", "n1", "--dir", str(certs), "--host", "127.0.0.1"])
    with serving(folder, port, "--https-cert", f"{certs}/n1/node.crt", "--https-key", f"{certs}/n1/node.key"):
        yield f"https://127.0.0.1:{port}"


@asynccontextmanager
async def losing_responses(url):
    """Yield the URL of a proxy that passes each request to the node, and closes the connection at its response."""

    async def forward(reader, writer):
        while data := await reader.read(65536):
            writer.write(data)

    async def serve(reader, writer):
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        with closing(writer), closing(node_writer):
            forwarding = asyncio.create_task(forward(reader, node_writer))
            await node_reader.read(1)
            forwarding.cancel()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def test_troubleshooting_has_no_message_without_a_test():
    headings = {
        block.heading for block in code_blocks((ROOT / "docs/use" / PAGE).read_text()) if block.language == "text"
    }
    source = Path(__file__).read_text()
    assert [heading for heading in headings if f'"{heading}"' not in source] == []


def test_troubleshooting_connection_refused(closed_url, tmp_path):
    others = [each(closed_url, tmp_path) for each in (command, curl)]
    compare("Connection refused", python(closed_url), sqs(closed_url), celery(closed_url), *others)


def test_troubleshooting_certificate(https_url, tmp_path):
    others = [each(https_url, tmp_path) for each in (command, curl)]
    compare("The certificate is not trusted", python(https_url), sqs(https_url), *others)


def test_troubleshooting_wrong_scheme(https_url, tmp_path):
    url = https_url.replace("https", "http")
    compare("The node expects HTTPS", python(url), command(url, tmp_path), curl(url, tmp_path))


def test_troubleshooting_keys(tmp_path):
    with InMemoryCluster(grants=["consumer:orders"]) as client:
        client.queue("orders").create()
        url, key = client.url, client.application_key
        wrong = f"{key.partition(':')[0]}:{'a' * 40}"
        others = [each(url, tmp_path) for each in (command, curl)]
        outputs = python(url), python(url, key=wrong), sqs(url), sqs(url, wrong), celery(url)
        compare("The access key is missing or wrong", *outputs, *others)
        compare(
            "The access key lacks a role", python(url, key=key), sqs(url, key), command(url, tmp_path, TRIMARAN_KEY=key)
        )


def test_troubleshooting_proxy_before_the_first_key(client, tmp_path):
    compare("There are no access keys yet", curl(client.url, tmp_path, "-H 'X-Forwarded-For: 127.0.0.1'"))


def test_troubleshooting_missing_queue(client, tmp_path):
    compare("There is no such queue", python(client.url), sqs(client.url), command(client.url, tmp_path))


def test_troubleshooting_refused_sends(client, tmp_path):
    client.queue("orders").create(messages_max=1).send("first")
    compare("The queue is full", python(client.url), sqs(client.url))
    compare("The body is too large", python(client.url, "x" * 2_000_000))
    flags = ("""-d '{"body": "x"}'""", """--json '{"body": {"item": "sloop"}}'""")
    compare("curl's request is rejected", *(curl(client.url, tmp_path, each) for each in flags))


async def test_troubleshooting_unknown_outcome(client):
    orders = client.queue("orders").create()
    async with losing_responses(client.url) as url, AsyncClient(url, retry_timeout=0.2, stream=False) as cut_off:
        with pytest.raises(Unavailable) as caught:
            await cut_off.queue("orders").send("x", idempotency_key="order-7")
    compare("The outcome is unknown", f"Unavailable: {caught.value}")
    assert caught.value.outcome == "unknown"
    assert orders.send("x", idempotency_key="order-7") == 1


async def test_troubleshooting_typescript(client, closed_url, https_url, tmp_path):
    async def check(heading, url):
        compare(heading, await asyncio.to_thread(typescript, url, tmp_path), of_typescript=True)

    application()
    await check("Connection refused", closed_url)
    await check("The certificate is not trusted", https_url)
    await check("There is no such queue", client.url)
    async with losing_responses(client.url) as url:
        await check("The outcome is unknown", url)
    with InMemoryCluster(grants=["consumer:orders"]) as secured:
        await check("The access key is missing or wrong", secured.url)


def test_troubleshooting_node_without_a_majority(tmp_path):
    port, *raft_ports = free_ports(4)
    peers = ",".join(f"n{number}=127.0.0.1:{each}" for number, each in enumerate(raft_ports, 1))
    with serving(tmp_path, port, "--node", "n1", "--peers", peers):
        compare("The cluster is unavailable", curl(f"http://127.0.0.1:{port}", tmp_path))


def test_troubleshooting_stale_receipt(client, tmp_path):
    orders = client.queue("orders").create()
    orders.send("x")
    (message,) = orders.receive_batch()
    assert not run(["message", "release", "orders", "1", "--url", client.url])
    orders.receive_batch()
    terminal = Terminal(client.url, tmp_path)
    terminal.receipt = message.receipt
    acks = (
        "trimaran ack orders RECEIPT",
        """curl localhost:7700/v1/queues/orders/ack --json '{"receipts": ["RECEIPT"]}'""",
    )
    compare("The receipt is stale, or the lease was lost", raised(message.ack), *map(terminal.run, acks))


def test_troubleshooting_boto3_settings(client, monkeypatch):
    """The fixture `dummy_aws` has turned off the search for credentials on the network."""
    for name in ("AWS_DEFAULT_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    no_region = raised(boto3.Session().client, "sqs", endpoint_url=client.url)
    no_key = raised(boto3.Session().client("sqs", endpoint_url=client.url, region_name="us-east-1").list_queues)
    compare("boto3 finds no region or no credentials", no_region, no_key)


def test_troubleshooting_celery_without_the_import(client, tmp_path):
    program = "import celery; celery.Celery(broker='trimaran://localhost:7700').send_task('work')"
    compare("Celery does not know the transport", Terminal(client.url, tmp_path).run(f'python -c "{program}"'))


def test_troubleshooting_worker_that_cannot_start(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    with InMemoryCluster(grants=["consumer:orders"]) as client:
        output = Terminal(client.url, tmp_path).run("trimaran work shop:app", TRIMARAN_KEY=client.application_key)
        compare("The worker exits because a queue is missing", output)
        compare(
            "The worker cannot import the application", Terminal(client.url, tmp_path).run("trimaran work shops:app")
        )


def test_troubleshooting_unregistered_task():
    app = App()

    @app.task
    def other() -> None: ...

    with InMemoryCluster(app) as client:
        tasks = client.queue("tasks")
        tasks.send('{"task": "ship", "arguments": {}}')
        eventually_blocking(lambda: tasks.info()["delayed"] or tasks.info()["dead"])
        compare("The task is not registered", str(tasks.history(1)))
