"""The taskiq broker and result backend, and their documentation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from taskiq.api import run_receiver_task

from tests.client.pages import open_shop
from trimaran.testing import AsyncTestClient, InMemoryCluster


@pytest.fixture
async def client() -> AsyncIterator[AsyncTestClient]:
    async with InMemoryCluster() as client:
        yield client


@asynccontextmanager
async def worker(broker: Any) -> AsyncIterator[None]:
    await broker.startup()
    task = asyncio.create_task(run_receiver_task(broker))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})
        await broker.shutdown()


async def test_taskiq_docs_samples_run(client: AsyncTestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, others = open_shop("taskiq.md", client.url, monkeypatch)
    variables: dict[str, Any] = {}
    exec(others.replace("await broker.shutdown()", ""), variables)

    @shop.broker.task
    async def fail() -> None:
        raise ValueError("no wind")

    async with worker(shop.broker):
        await variables["main"]()
        (later,) = await shop.broker.queue.peek()
        assert (later["state"], later["priority"]) == ("delayed", 9)
        assert not await shop.broker.result_backend.is_result_ready(later["key"])
        with pytest.raises(LookupError):
            await shop.broker.result_backend.get_result("none")
        await client.advance_time(3600)
        assert (await shop.broker.queue.wait_for(key=later["key"], timeout=10))["state"] == "gone"
        assert (await shop.broker.result_backend.get_result(later["key"])).return_value == "Ahoy, Bob!"
        failed = await (await fail.kiq()).wait_result(timeout=10)
        with pytest.raises(ValueError, match="no wind"):
            failed.raise_for_error()
