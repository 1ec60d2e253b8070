"""The examples run as separate programs against three real nodes, while nodes and programs are killed.

The two applications run as in production: with TLS, their definitions file, and the manual's grants for each program.
"""

import asyncio
import base64
import contextlib
import os
import re
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp.test_utils import TestClient, TestServer

from examples import fair_tenants, order_saga
from examples.notifications import app as notifications_app
from examples.notifications import worker as notifications_worker
from examples.notifications.corpus import notifications, sentences
from examples.notifications.feeder import differences
from examples.notifications.outbox import Outbox
from examples.orders import payments as orders_payments
from examples.orders import shop as orders_shop
from examples.orders.payments import Ledger
from tests.api.fake_client import gateway
from tests.manual.test_operator_pages import created_key
from tests.processes.nodes import Cluster, free_ports
from tests.waiting import eventually
from trimaran.cli.main import run as trimaran
from trimaran.node.certificates import CA_CERT, NODE_CERT, NODE_KEY, create_ca, issue

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
ADMIN_KEY = "EXAMPLESADMINISTRATOR:secret-of-the-examples"


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """Start three nodes, and point TRIMARAN_URL at them."""
    async with Cluster(tmp_path) as cluster:
        monkeypatch.setenv("TRIMARAN_URL", ",".join(node.url for node in cluster.nodes.values()))
        yield cluster


class SecuredCluster(Cluster):
    """Three nodes with HTTPS, mutual TLS and an admin key."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        certificates = directory / "certs"
        create_ca(certificates)
        self.ca = certificates / CA_CERT
        for node, files in zip(self.nodes.values(), issue(certificates, list(self.nodes), ["127.0.0.1"]), strict=True):
            node.url = node.url.replace("http:", "https:")
            node.environment["TRIMARAN_ADMIN_KEY"] = ADMIN_KEY
            node.argv += [f"--tls-ca={self.ca}", f"--tls-cert={files / NODE_CERT}", f"--tls-key={files / NODE_KEY}"]
            node.argv += [f"--https-cert={files / NODE_CERT}", f"--https-key={files / NODE_KEY}"]

    def new_session(self, timeout: aiohttp.ClientTimeout) -> aiohttp.ClientSession:
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=self.ca))
        headers = {"Authorization": f"Basic {base64.b64encode(ADMIN_KEY.encode()).decode()}"}
        return aiohttp.ClientSession(timeout=timeout, connector=connector, headers=headers)


@pytest.fixture
async def secured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """Start a secured cluster, and set the variables of an operator's workstation."""
    async with SecuredCluster(tmp_path) as cluster:
        monkeypatch.setenv("TRIMARAN_URL", ",".join(node.url for node in cluster.nodes.values()))
        monkeypatch.setenv("TRIMARAN_CA", str(cluster.ca))
        monkeypatch.setenv("TRIMARAN_KEY", ADMIN_KEY)
        yield cluster


async def deploy(example: str, capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    """Apply an example's definitions, create the keys that the manual lists, and return them by program."""
    assert not await asyncio.to_thread(trimaran, ["apply", str(ROOT / "examples" / example / "queues.toml")])
    page, keys = (ROOT / "examples/README.md").read_text(encoding="utf-8"), {}
    for program, grants in re.findall(rf"^\| `{example}\.(\w+)` .* `(--grant .*)` \|$", page, re.MULTILINE):
        assert not await asyncio.to_thread(trimaran, ["keys", "create", *grants.split()])
        keys[program] = created_key(capsys.readouterr().out)
    return keys


def declaration_warnings(directory: Path, example: str) -> list[str]:
    """Return the lines of an example's logs that name a missing right, or a command that applies a declaration."""
    lines = [line for log in directory.glob(f"{example}.*.log") for line in log.read_text().splitlines()]
    assert lines
    return [line for line in lines if re.search(r"access key|\btrimaran \w", line)]


Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts an example program. All programs are killed after the test."""
    with contextlib.ExitStack() as stack:

        def run(program: str, *arguments: object, key: str = "") -> subprocess.Popen[bytes]:
            argv = [sys.executable, "-m", f"examples.{program}", *map(str, arguments)]
            log = stack.enter_context((tmp_path / f"{program}.log").open("ab"))
            process = subprocess.Popen(argv, cwd=ROOT, env=os.environ | {"TRIMARAN_KEY": key}, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        yield run


async def test_readme_sample_runs(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    program, _ = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    async with gateway() as node:
        monkeypatch.setenv("TRIMARAN_URL", f"http://127.0.0.1:{node.port}")
        await asyncio.to_thread(exec, program, {})
    assert capsys.readouterr().out == "{'item': 'sloop', 'oars': 2}\n"


@pytest.mark.extended
@pytest.mark.processes
async def test_notifications_are_sent_once_when_the_leader_and_the_worker_are_killed(
    secured: Cluster, start: Start, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = await deploy("notifications", capsys)
    (port,), path = free_ports(1), tmp_path / "outbox.sqlite"
    start("notifications.app", "--port", port, key=keys["app"])
    worker = start("notifications.worker", "--outbox", path, key=keys["worker"])
    feeder = start("notifications.feeder", "--app", f"http://127.0.0.1:{port}", "--outbox", path, "--count", 6000)
    outbox = Outbox(path)

    async def some_are_sent() -> bool:
        return outbox.count() > 500

    async def fed() -> bool:
        return feeder.poll() is not None

    await eventually(some_are_sent, "notifications are sent")
    worker.kill()
    secured.nodes[await secured.leader()].kill()
    start("notifications.worker", "--outbox", path, key=keys["worker"])
    await eventually(fed, "the feeder has checked everything", 90)
    assert feeder.returncode == 0, (tmp_path / "notifications.feeder.log").read_text()
    assert outbox.count() == 6000
    outbox.close()
    assert declaration_warnings(tmp_path, "notifications") == []


@pytest.mark.processes
@pytest.mark.extended
async def test_orders_are_paid_once_when_the_leader_and_payments_are_killed(
    secured: Cluster, start: Start, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = await deploy("orders", capsys)
    (port,), orders = free_ports(1), 60
    shop = f"http://127.0.0.1:{port}/orders"
    start("orders.shop", "--port", port, "--data", tmp_path / "shop.sqlite", key=keys["shop"])
    payments = start("orders.payments", "--ledger", tmp_path / "ledger.sqlite", key=keys["payments"])

    async with aiohttp.ClientSession() as http:

        async def is_open() -> bool:
            with contextlib.suppress(aiohttp.ClientError):
                async with http.get(f"{shop}/1") as response:
                    return response.status == 404
            return False

        async def order(cents: int) -> int:
            async with http.post(shop, json={"item": "sloop", "cents": cents}) as response:
                assert response.status == 201, await response.text()
                return int((await response.json())["id"])

        async def state(number: int) -> str:
            async with http.get(f"{shop}/{number}") as response:
                return str((await response.json())["state"])

        async def settled() -> bool:
            return all([await state(number) in ("paid", "declined") for number in numbers])

        await eventually(is_open, "the shop is open")
        numbers = [await order(100 + number) for number in range(orders // 2)]
        payments.kill()
        secured.nodes[await secured.leader()].kill()
        numbers += await asyncio.gather(*(order(100 + number) for number in range(orders // 2, orders)))
        numbers.append(await order(2_000_000))
        start("orders.payments", "--ledger", tmp_path / "ledger.sqlite", key=keys["payments"])
        await eventually(settled, "every order is settled", 60)
        assert await state(numbers[-1]) == "declined"

    ledger = Ledger(tmp_path / "ledger.sqlite")
    assert ledger.total() == (orders + 1, sum(range(100, 100 + orders)))
    ledger.close()
    assert declaration_warnings(tmp_path, "orders") == []


@pytest.mark.usefixtures("trimaran_client")
async def test_applications_need_no_definitions_and_no_key_on_a_laptop(tmp_path: Path) -> None:
    async with (
        TestClient(TestServer(notifications_app.application())) as app,
        TestClient(TestServer(orders_shop.application(tmp_path / "shop.sqlite"))) as shop,
        asyncio.TaskGroup() as group,
    ):
        assert (await app.post("/notify", json={"user": "ada", "text": "ahoy"})).status == 202
        assert (await shop.post("/orders", json={"item": "sloop", "cents": 100})).status == 201
        outbox, ledger = Outbox(tmp_path / "outbox.sqlite"), Ledger(tmp_path / "ledger.sqlite")
        workers = [
            group.create_task(notifications_worker.work(outbox)),
            group.create_task(orders_payments.work(ledger)),
        ]

        async def are_done() -> bool:
            return outbox.count() == 1 and (await (await shop.get("/orders/1")).json())["state"] == "paid"

        await eventually(are_done, "the notification is sent, and the order is paid")
        for worker in workers:
            worker.cancel()
    outbox.close()
    ledger.close()


@pytest.mark.processes
@pytest.mark.extended
async def test_saga_and_fair_tenants_complete_when_the_leader_is_killed(cluster: Cluster) -> None:
    saga = asyncio.create_task(order_saga.run(40))

    async def some_have_ended() -> bool:
        status, queue = await cluster.call("n1", "GET", "/v1/queues/saga-ended")
        return status == 200 and queue["ready"] > 0

    await eventually(some_have_ended, "orders end")
    cluster.nodes[await cluster.leader()].kill()
    shop, seen = await saga
    paid_for = {number for number in range(1, 41) if 250 * number < order_saga.DECLINED_FROM_CENTS}
    assert shop.shipped == shop.paid == shop.reserved == paid_for
    assert seen == {"dead-lettered": len(paid_for), "ended": 40}

    served = await fair_tenants.run(300)
    assert len(served) == 305
    others = len(set(served)) - 1
    for tenant in set(served) - {"noisy"}:
        assert served.index(tenant) <= 8 * others + 2 * fair_tenants.BATCH_SIZE  # Plus the messages already in flight.


@pytest.mark.extended
def test_corpus_is_large_varied_and_deterministic() -> None:
    made = list(notifications(2000))
    assert made == list(notifications(2000))
    assert made != list(notifications(2000, seed=2))
    assert len(sentences()) > 5000
    assert len({each["text"] for each in made}) == 2000
    assert any(not each["text"].isascii() for each in made)


@pytest.mark.parametrize(
    ("change", "count"),
    [
        (lambda sent: sent, 0),
        (lambda sent: sent[:-1], 1),
        (lambda sent: [*sent[:-1], {**sent[-1], "text": "changed"}], 1),
        (lambda sent: [*sent, {**sent[0], "id": "n-9"}], 1),
    ],
)
def test_feeder_detects_missing_changed_and_extra_notifications(
    tmp_path: Path, change: Callable[[list[Any]], list[Any]], count: int
) -> None:
    outbox = Outbox(tmp_path / "outbox.sqlite")
    outbox.add(change(list(notifications(5))))
    assert len(differences(outbox, notifications(5), "n")) == count
    outbox.close()


def test_outbox_deduplicates_notifications(tmp_path: Path) -> None:
    outbox = Outbox(tmp_path / "outbox.sqlite")
    assert outbox.add(notifications(5)) == 5
    assert outbox.add(notifications(7)) == 2
    assert outbox.count() == 7
    outbox.close()
