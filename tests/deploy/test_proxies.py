"""The nginx and HAProxy configurations in deploy/, in front of three real nodes from `trimaran init`."""

import asyncio
import itertools
import json
import shutil
import signal
import ssl
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import aiohttp
import boto3
import pytest
import pytest_asyncio
from botocore.config import Config

from tests import programs
from tests.manual.pages import ROOT, code_blocks
from tests.processes.nodes import LONG_TIMEOUTS, Node, free_ports
from tests.waiting import WAIT_TIMEOUT_S, eventually
from trimaran.cli.main import run
from trimaran.node.certificates import create_ca, issue

PROXIES = ("nginx", "haproxy")
pytestmark = [pytest.mark.processes, pytest.mark.needs(*PROXIES), pytest.mark.asyncio(loop_scope="module")]
each_proxy = pytest.mark.parametrize("proxy", PROXIES)
START_S = 90.0
NGINX_MAIN = """daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
    include trimaran.conf;
}"""


class Site:
    """Nodes and proxies on loopback. Only addresses, ports and paths in the configurations are substituted."""

    def __init__(self, directory: Path, processes: ExitStack) -> None:
        self._directory, self._processes = directory, processes
        self._http, self._raft, *ports = free_ports(2 + len(PROXIES))
        self.urls = {name: f"https://127.0.0.1:{port}" for name, port in zip(PROXIES, ports, strict=True)}
        self.ca = directory / "certs/ca.crt"
        self.nodes: dict[str, Node] = {}
        self.key: tuple[str, str]
        self.http: aiohttp.ClientSession

    def start_nodes(self) -> None:
        files = self._directory / "certs"
        options = (f"--dir={files}", f"--http-port={self._http}", f"--raft-port={self._raft}")
        assert run(["init", "n1=127.0.0.1", "n2=127.0.0.2", "n3=127.0.0.3", *options]) == 0
        (settings,) = [b.text for b in code_blocks((ROOT / "docs/operate/tls.md").read_text()) if b.language == "toml"]
        for name in ("n1", "n2", "n3"):
            config = files / name / "trimaran.toml"
            config.write_text(settings + config.read_text().replace("/etc/trimaran", str(files / name)))
            serve = ("serve", f"--config={config}", f"--data={self._directory / name}", *LONG_TIMEOUTS)
            self.nodes[name] = self._start(name, sys.executable, "-m", "trimaran.cli.main", *serve)
            self.nodes[name].url = f"https://127.0.0.{name[1]}:{self._http}"

    def start_proxies(self) -> None:
        directory = self._directory
        (own,) = issue(directory / "certs", ["proxy"], ["127.0.0.1"])
        (directory / "queues.pem").write_bytes((own / "node.crt").read_bytes() + (own / "node.key").read_bytes())
        shutil.copy(self.ca, directory / "trimaran-ca.crt")
        (directory / "nginx.conf").write_text(NGINX_MAIN)
        setups = {
            "nginx": (
                "trimaran.conf",
                "listen 443",
                "listen {}",
                ("-p", directory, "-c", "nginx.conf", "-e", "stderr"),
            ),
            "haproxy": ("haproxy.cfg", "bind :443", "bind {}", ("-n", "200", "-f", directory / "haproxy.cfg")),
        }
        for name, url in self.urls.items():
            file, listen, on_loopback, arguments = setups[name]
            text = (ROOT / "deploy" / name / file).read_text()
            assert listen in text
            text = text.replace(listen, on_loopback.format(url.removeprefix("https://")))
            text = text.replace("10.0.0.", "127.0.0.").replace(":7700", f":{self._http}")
            (directory / file).write_text(text.replace("/etc/ssl", str(directory)))
            self._start(name, programs.need(name), *arguments)

    def _start(self, name: str, *argv) -> Node:
        process = Node(name, self._directory, self._directory / f"{name}.log", http="", raft="")
        process.argv = list(argv)
        process.start()
        self._processes.callback(process.kill)
        return process

    def session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=self.ca)))

    async def status(self, url: str) -> int:
        """Return the status of /readyz, or 0 if the connection fails."""
        try:
            async with self.http.get(f"{url}/readyz") as response:
                return response.status
        except aiohttp.ClientConnectionError:
            return 0

    async def ready(self, *urls: str) -> None:
        async def is_ready(url: str) -> bool:
            return await self.status(url) == 200

        for url in urls:
            await eventually(lambda url=url: is_ready(url), f"{url} is ready", START_S)

    async def ok(self, method: str, url: str, document=None):
        async with self.http.request(method, url, json=document) as response:
            assert response.ok, await response.text()
            return await response.json()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("proxies")
    with ExitStack() as processes:
        site = Site(directory, processes)
        site.start_nodes()
        async with site.session() as site.http:
            await site.ready(*(node.url for node in site.nodes.values()))
            key = await site.ok("POST", f"{site.nodes['n1'].url}/v1/keys", {"roles": ["admin"]})
            site.key = key["id"], key["secret"]
            site.http.headers["Authorization"] = aiohttp.encode_basic_auth(*site.key)
            site.start_proxies()
            await site.ready(*site.urls.values())
            yield site
    for name in site.nodes:
        shutil.rmtree(directory / name)


async def test_proxy_configurations_load_and_report_that_no_node_runs(tmp_path):
    with ExitStack() as processes:
        site = Site(tmp_path, processes)
        create_ca(site.ca.parent)
        site.start_proxies()
        async with site.session() as site.http:
            for url in site.urls.values():
                assert await eventually(lambda url=url: site.status(url), f"{url} responds") in (502, 503)


@pytest.mark.extended
@each_proxy
async def test_proxy_passes_signed_sqs_requests(site, proxy):
    def exchange():
        sqs = boto3.client(
            "sqs",
            endpoint_url=site.urls[proxy],
            region_name="any",
            aws_access_key_id=site.key[0],
            aws_secret_access_key=site.key[1],
            verify=str(site.ca),
            config=Config(retries={"total_max_attempts": 1}, proxies={}),
        )
        url = sqs.create_queue(QueueName=f"sqs-{proxy}")["QueueUrl"]
        assert url.startswith("https://queues.example.com/")
        sqs.send_message(QueueUrl=url, MessageBody="one sloop")
        return sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"]

    assert await asyncio.to_thread(exchange) == "one sloop"


@pytest.mark.extended
@each_proxy
async def test_proxy_passes_the_largest_requests(site, proxy):
    queue = f"{site.urls[proxy]}/v1/queues/large-{proxy}"
    await site.ok("PUT", queue, {})
    await site.ok("POST", f"{queue}/messages", {"messages": [{"body": "x" * 1_000_000}] * 16})
    assert len((await site.ok("POST", f"{queue}/receive", {"max": 8}))["messages"]) == 8


class Subscriber:
    """Receives through a proxy, and reconnects when its node stops."""

    def __init__(self, site: Site, url: str, queue: str, received: Counter) -> None:
        self._site, self._url, self._queue, self._received = site, url, queue, received
        self.subscribed = asyncio.Event()
        self.close_codes: list[int] = []

    async def run(self) -> None:
        while True:
            async with self._site.http.ws_connect(f"{self._url}/v1/stream") as stream:
                await stream.send_json([["subscribe", 1, self._queue, {"credit": 10_000, "lease_ms": 600_000}]])
                kinds = set()
                async for message in stream:
                    for kind, _, payload in json.loads(message.data):
                        assert kind not in ("error", "unsubscribed"), payload
                        kinds.add(kind)
                        if kind == "ok":
                            self.subscribed.set()
                        elif kind == "messages":
                            self._received.update(each["body"] for each in payload["messages"])
                assert "draining" in kinds
                self.subscribed.clear()
                self.close_codes.append(stream.close_code)


@pytest.mark.extended
@each_proxy
async def test_proxy_keeps_sends_and_subscriptions_working_while_the_leader_stops(site, proxy):
    url, name = site.urls[proxy], f"stream-{proxy}"
    await site.ok("PUT", f"{url}/v1/queues/{name}", {})
    leader = site.nodes[(await site.ok("GET", f"{url}/v1/cluster"))["shards"][0]["leader"]]
    sent, received, numbers = Counter(), Counter(), itertools.count()
    subscribers = [Subscriber(site, url, name, received) for _ in range(6)]

    async def send(count: int) -> None:
        for body in map(str, itertools.islice(numbers, count)):
            await site.ok("POST", f"{url}/v1/queues/{name}/messages", {"body": body})
            sent[body] += 1

    async def has_received_all() -> bool:
        return received == sent

    async with asyncio.timeout(2 * START_S), asyncio.TaskGroup() as group:
        tasks = []
        for subscriber in subscribers:  # one at a time, so that the proxy spreads them over the nodes
            tasks.append(group.create_task(subscriber.run()))
            await subscriber.subscribed.wait()
        await send(10)
        leader.process.send_signal(signal.SIGTERM)
        while leader.process.poll() is None:
            await send(1)
        await send(10)
        await eventually(has_received_all, "every message has arrived once", WAIT_TIMEOUT_S)
        for subscriber in subscribers:
            await subscriber.subscribed.wait()
        for task in tasks:
            task.cancel()
    assert {code for subscriber in subscribers for code in subscriber.close_codes} == {1001}

    async def all_proxies_use_the_node() -> bool:
        nodes = [(await site.ok("GET", f"{each}/v1/cluster"))["node"] for each in site.urls.values()]
        pending.difference_update(each for each, node in zip(site.urls, nodes, strict=True) if node == leader.name)
        return not pending

    pending = set(site.urls)
    leader.start()
    await site.ready(leader.url)
    await eventually(all_proxies_use_the_node, "the proxies use the restarted node")


@pytest.mark.extended
async def test_proxy_keeps_an_idle_stream_open_beyond_its_timeouts(site):
    async def idle(url: str) -> None:
        async with site.http.ws_connect(f"{url}/v1/stream", autoping=False) as stream:
            ((_, _, hello),) = await stream.receive_json()
            for _ in range(60_000 // hello["limits"]["ping_interval_ms"] + 1):
                ping = await stream.receive()
                assert ping.type is aiohttp.WSMsgType.PING
                await stream.pong(ping.data)

    await asyncio.gather(*map(idle, site.urls.values()))
