"""Fields, codes and metrics of 4dba0a8 are still served, and /openapi.json does not list them."""

from __future__ import annotations

import asyncio
import json

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask
from tests.cli.test_message import node, trimaran
from trimaran.api.monitoring import health
from trimaran.cluster.diagnosis.status import NodeStatus, Status
from trimaran.storage.limits import FILTER_INDEXES_MAX

pytestmark = pytest.mark.slow

__all__ = ["node", "trimaran"]

KEY_ID, SECRET = "TRIPRODUCERPRODUCER2", "s" * 40
NODES = [NodeStatus("alpha", "192.0.2.1:7800", True), NodeStatus("beta", "192.0.2.2:7800", False, trouble="beta lags")]
WARNINGS = ["beta cannot be reached"]


async def receive_with_filter(node, value):
    return await ask(node, "POST", "/v1/queues/jobs/receive", {"filter": {"colour": [str(value)]}})


async def test_filter_limit_names_its_former_type(node):
    for number in range(FILTER_INDEXES_MAX):
        await receive_with_filter(node, number)
    refused = await receive_with_filter(node, "one too many")
    assert (refused.status, refused["type"]) == (429, "urn:trimaran:filter-limit")
    assert refused["former_type"] == "urn:trimaran:selector-limit"


async def test_openapi_lists_no_legacy_fields(node):
    document = (await ask(node, "GET", "/openapi.json")).document
    text = json.dumps(document)
    assert not [word for word in ("sifting", "unsifted", "former_type", "x-legacy") if word in text]
    assert not document["components"]["schemas"]["Health"]["properties"].keys() & {"nodes", "warnings"}


async def test_openapi_lists_batches_of_cloudevents(node):
    send = (await ask(node, "GET", "/openapi.json"))["paths"]["/v1/queues/{queue}/messages"]["post"]
    assert "application/cloudevents-batch+json" in send["requestBody"]["content"]


async def test_journal_bytes_metric_is_the_size_of_the_log(node):
    text = (await ask(node, "GET", "/metrics")).document.decode()
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    (journal,) = [sample.value for sample in samples if sample.name == "trimaran_journal_bytes"]
    (log,) = [s.value for s in samples if s.name == "trimaran_store_file_bytes" and s.labels["kind"] == "log"]
    assert journal == log > 0


async def test_access_key_roles_may_repeat():
    async with keyed_gateway() as node:
        made = await ask(node, "POST", "/v1/keys", {"roles": ["admin"] * 5})
        assert (made.status, made["roles"]) == (201, ["admin"])


@pytest.fixture
async def troubled(monkeypatch):
    """A gateway whose cluster has an unreachable node."""
    async with keyed_gateway() as node:
        status = Status("alpha", NODES, node.client.status().shards, WARNINGS)
        monkeypatch.setattr(node.client, "status", lambda: status)
        monkeypatch.setattr(health, "IDENTIFY_TIMEOUT_S", 60)
        yield node


async def assert_names_are_shown(node, **headers):
    ready = await ask(node, "GET", "/readyz?verbose=1", **headers)
    cluster = await ask(node, "GET", "/v1/cluster", **headers)
    assert (ready.status, ready["warnings"], ready["nodes"]) == (200, WARNINGS, cluster["nodes"])


async def assert_names_are_hidden(node, **headers):
    ready = await ask(node, "GET", "/readyz?verbose=1", **headers)
    assert (ready.status, len(ready["warnings"])) == (200, 1)
    assert [each["reachable"] for each in ready["nodes"]] == [True, False]
    assert not [name for name in ("alpha", "beta", "192.0.2") if name in json.dumps(ready.document)]


async def test_readyz_names_nodes_to_local_callers_while_no_key_exists(troubled):
    await assert_names_are_shown(troubled)
    await assert_names_are_hidden(troubled, X_Forwarded_For="192.0.2.9")
    assert (await ask(troubled, "GET", "/readyz")).document == {"status": "ready"}


async def test_readyz_names_nodes_only_to_callers_with_a_key_once_keys_exist(troubled):
    make_key(troubled, "TRIADMINADMINADMIN22", SECRET, "admin")
    make_key(troubled, KEY_ID, SECRET, "producer")
    await assert_names_are_hidden(troubled)
    await assert_names_are_hidden(troubled, Authorization=basic(KEY_ID, "wrong"))
    await assert_names_are_shown(troubled, Authorization=basic(KEY_ID, SECRET), X_Forwarded_For="192.0.2.9")


async def test_readyz_answers_without_names_when_the_keys_cannot_be_read(troubled, monkeypatch):
    make_key(troubled, KEY_ID, SECRET, "admin")
    monkeypatch.setattr(health, "IDENTIFY_TIMEOUT_S", 0.01)
    monkeypatch.setattr(troubled.client, "submit", lambda *_, **__: asyncio.Event().wait())
    await assert_names_are_hidden(troubled, Authorization=basic(KEY_ID, SECRET))
