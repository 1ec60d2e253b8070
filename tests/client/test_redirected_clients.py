"""The clients of a tested program use the test cluster, even if they were created at import time."""

import subprocess
import sys

import pytest

from trimaran import AccessDenied, AsyncClient, Client
from trimaran.testing import InMemoryCluster

REAL = "http://127.0.0.1:1"
PROGRAM = f"""
import asyncio
import pytest
from trimaran import AsyncClient, Client
from trimaran.tasks import App

app = App({REAL!r}, queue="orders", enqueue_timeout=30)
task = app.task(name="task")(lambda: None)
clients = Client(retry_timeout=0), Client({REAL!r}, retry_timeout=0)
concurrent = AsyncClient({REAL!r}, retry_timeout=0)

@pytest.mark.parametrize("run", range(2))
def test_sends(trimaran_client, run):
    orders = trimaran_client.queue("orders").create()
    for client in clients:
        client.queue("orders").send("sloop")
    asyncio.run(concurrent.queue("orders").send("sloop"))
    asyncio.run(task.aenqueue())
    assert len(orders.peek()) == 4
"""


@pytest.fixture(autouse=True)
def real_cluster(monkeypatch):
    monkeypatch.setenv("TRIMARAN_URL", REAL)


@pytest.mark.slow
def test_fixture_redirects_the_clients_of_imported_modules(tmp_path):
    (tmp_path / "test_shop.py").write_text(PROGRAM)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in done.stdout, done.stdout


def test_in_memory_cluster_redirects_clients_without_urls_while_it_runs():
    with Client(retry_timeout=0) as early, Client(REAL) as explicit:
        for name in ("orders", "mails"):
            with InMemoryCluster(grants=[f"manager:{name}"]) as cluster, Client(retry_timeout=0) as late:
                for client in (early, late):
                    client.queue(name).create().send("sloop")
                    with pytest.raises(AccessDenied):
                        client.queue("other").create()
                assert (len(cluster.queue(name).peek()), explicit.core.nodes.urls) == (2, [REAL])
        assert early.core.nodes.urls == late.core.nodes.urls == [REAL]


async def test_in_memory_cluster_leaves_a_client_for_another_address_alone(monkeypatch):
    async with InMemoryCluster():
        monkeypatch.setenv("TRIMARAN_URL", "http://127.0.0.1:2")
        assert AsyncClient().nodes.urls == ["http://127.0.0.1:2"]
