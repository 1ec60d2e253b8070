"""The routes that plan and start a change of the shards, when the cluster does not respond."""

import pytest

from tests.api.fake_client import gateway
from tests.api.validated_requests import ask
from trimaran.cluster.client.errors import ClusterError


@pytest.mark.parametrize(
    ("method", "path", "document", "outcome"),
    [
        ("POST", "/v1/shards/plan", {"kind": "enable"}, "not_done"),
        ("PUT", "/v1/shards/change", {"version": 0, "tasks": []}, "unknown"),
    ],
)
async def test_only_the_start_of_a_plan_can_have_an_unknown_outcome(method, path, document, outcome) -> None:
    async with gateway() as node:
        node.client.fails_with = ClusterError("unknown", "the leader fell silent")
        response = await ask(node, method, path, document)
        assert (response.status, response["outcome"]) == (503, outcome)
