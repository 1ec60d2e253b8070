"""Records example responses and metric families from an in-process node with a fixed clock."""

import asyncio
from functools import cache
from unittest.mock import patch

from prometheus_client.core import Metric

from tests.api.push_endpoint import pushing
from tests.shards.offline import sharded_gateway
from trimaran.api.monitoring.metrics import routes as metrics
from trimaran.api.monitoring.metrics.node import node_metrics
from trimaran.api.openapi.examples import EXAMPLES, Example


@cache
def examples() -> list[Example]:
    """Run the examples of the OpenAPI document in order, and return them with the node's responses."""
    return asyncio.run(_run_examples())


async def _run_examples() -> list[Example]:
    recorded = []
    async with pushing() as (node, endpoint):
        for example in EXAMPLES:
            headers = {"Idempotency-Key": example.key} if example.key else {}
            sent = endpoint.from_example(example.body)
            async with node.http.request(example.method, example.path, json=sent, headers=headers) as response:
                body = endpoint.as_example(await response.json(content_type=None))
            if response.status != example.status:
                raise ValueError(f"{example.request_line} returned {response.status}, not {example.status}: {body}")
            recorded.append(example._replace(response=body))
    return recorded


def metric_families() -> list[Metric]:
    """Return the metric families of one scrape. Unlike its text, they have label names even without samples."""
    with patch.object(metrics, "render", wraps=metrics.render) as render:
        asyncio.run(_scrape())
    return list(node_metrics(render.call_args.args[0]))


async def _scrape() -> None:
    async with sharded_gateway() as (node, _), node.http.get("/metrics") as response:
        response.raise_for_status()
