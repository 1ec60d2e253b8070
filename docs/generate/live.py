"""Records example responses and metric families from an in-process node with a fixed clock."""

import asyncio
from typing import Any
from unittest.mock import patch

from prometheus_client.core import Metric

from tests.api.examples import run_examples
from tests.shards.offline import sharded_gateway
from trimaran.api.monitoring.metrics import routes as metrics
from trimaran.api.monitoring.metrics.node import node_metrics


def first_responses() -> dict[str, Any]:
    """Run the routes' examples, and return the body of the response to each route's first one, by the route's name."""
    return asyncio.run(_first_responses())


async def _first_responses() -> dict[str, Any]:
    responses: dict[str, Any] = {}
    async for route, example, status, body in run_examples():
        if status != example.status:
            raise ValueError(f"{route.method} {example.path} returned {status}, not {example.status}: {body}")
        responses.setdefault(route.name, body)
    return responses


def metric_families() -> list[Metric]:
    """Return the metric families of one scrape. Unlike its text, they have label names even without samples."""
    with patch.object(metrics, "render", wraps=metrics.render) as render:
        asyncio.run(_scrape())
    return list(node_metrics(render.call_args.args[0]))


async def _scrape() -> None:
    async with sharded_gateway() as (node, _), node.http.get("/metrics") as response:
        response.raise_for_status()
