"""A failed workflow moves to another shard, and an operator continues it in the console."""

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import ClientSession

from tests.console.visitor import Visitor, links
from tests.processes.nodes import LONG_TIMEOUTS
from tests.shards.cluster import ShardedCluster
from tests.waiting import eventually
from trimaran.cli.main import run

pytestmark = [pytest.mark.processes, pytest.mark.extended]

PATH = "/queues/shop/workflows/w"


async def test_console_retries_and_cancels_a_workflow_after_a_split(tmp_path, capsys):
    async with ShardedCluster(tmp_path, extra=LONG_TIMEOUTS) as cluster:

        async def receipt():
            received = await cluster.ok("n1", "POST", "/v1/queues/shop-fetch/receive", {"wait_ms": 20_000})
            return received["messages"][0]["receipt"]

        await cluster.ok("n1", "PUT", "/v1/queues/shop", {})
        await cluster.ok("n1", "PUT", "/v1/queues/shop-fetch", {"attempts_max": 1})
        step = {"message": {"body": ""}}
        await cluster.ok("n1", "POST", f"/v1{PATH}", {"nodes": [{"chain": 2}, step | {"queue": "shop-fetch"}, step]})
        await cluster.ok("n1", "POST", "/v1/queues/shop-fetch/nack", {"receipts": [await receipt()], "reason": "boom"})
        await cluster.change("enable")
        await cluster.change("split", patterns=["shop*"])

        async with ClientSession(cluster.nodes["n2"].url) as http:
            visitor = Visitor(SimpleNamespace(http=http))
            assert PATH in links(await visitor.get("/queues/shop/workflows?status=failed"))
            page = await visitor.get("/search?text=w:shop-fetch")
            assert "boom" in page.text
            assert "enqueued 1 dead 0" in (await visitor.send(PATH, page.form(do="retry"))).text
            await cluster.ok("n1", "POST", "/v1/queues/shop-fetch/complete", {"receipt": await receipt()})
            page = await visitor.get(PATH)
            assert "1 of 2 steps succeeded" in page.text

            await cluster.ok("n2", "PUT", "/v1/queues/other", {})
            await cluster.ok("n2", "POST", "/v1/queues/other/workflows/w", {"nodes": [step]})

            async def finds_both():
                return {PATH, "/queues/other/workflows/w"} <= links(await visitor.get("/search?text=w"))

            await eventually(finds_both, "the search lists the workflows of both shards")
            for command in (["cancel", "w", "--yes"], ["signal", "w", "go", "1"]):
                assert await asyncio.to_thread(run, ["workflows", *command, "--url", cluster.nodes["n2"].url]) == 2
                assert {"w:shop", "w:other"} <= set(capsys.readouterr().err.replace(",", "").split())
            for path in (PATH, "/queues/other/workflows/w"):
                found = await cluster.ok("n3", "GET", f"/v1{path}")
                assert (found["status"], found["signals"]) == ("running", [])
            await visitor.send(PATH, page.form(do="cancel"))
        assert (await cluster.ok("n3", "GET", f"/v1{PATH}"))["status"] == "cancelled"
