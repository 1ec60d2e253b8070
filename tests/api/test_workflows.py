"""The routes of workflows: validation, repeated uploads, and access rights."""

import json
import re

import pytest

from tests.api.fake_client import gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import JSON, MSGPACK, ask, receipts
from tests.client.pages import read_page

PATH = "/v1/queues/jobs/workflows/w"
STEP = {"message": {"body": ""}}


@pytest.fixture
async def node():
    async with gateway() as opened:
        for name in ("jobs", "images"):
            await ask(opened, "PUT", f"/v1/queues/{name}", {})
        yield opened


@pytest.mark.slow
@pytest.mark.parametrize("form", [JSON, MSGPACK])
async def test_workflow_of_the_manual_runs_once_although_each_part_is_repeated(node, form):
    nodes = json.loads(re.search(r"```json\n(.*?)```", read_page("workflows.md"), re.DOTALL)[1])["nodes"]
    for first in (0, 0, 3, 0, 3):
        assert (await ask(node, "POST", PATH, {"first": first, "nodes": nodes[first:][:3]}, form=form))["nodes"] == 5
    urgent, other = await receipts(node, "images")
    assert (await ask(node, "GET", PATH + "/result")).status == 409
    await ask(node, "POST", "/v1/queues/images/nack", {"receipts": [urgent], "give_up": True, "reason": "blurred"})
    for status in (204, 409):
        completion = {"receipt": other, "result": ""}
        assert (await ask(node, "POST", "/v1/queues/images/complete", completion, form=form)).status == status
    group, first, second = (await ask(node, "GET", "/v1/queues/jobs/messages/1/input"))["items"]
    assert (group, first, second["failure"]["reason"]) == ({"members": 2}, {"result": ""}, "blurred")
    assert len(await receipts(node, "jobs")) == 1


@pytest.mark.parametrize(
    ("nodes", "field"),
    [
        ([], ""),
        ([{}], "[0]"),
        ([{"group": 0, "chain": 1}], "[0]"),
        ([{"chain": 0}], "[0].chain"),
        ([{"group": 0, "queue": "jobs"}], "[0]"),
        ([STEP | {"allow_failures": True}], "[0].allow_failures"),
        ([STEP | {"queue": "a/b"}], "[0].queue"),
        ([STEP | {"name": "ü" * 101}], "[0].name"),
        ([{"message": {"body": "", "key": "a"}}], "[0].message"),
        ([STEP, STEP], "[1]"),
        ([{"chain": 2}, STEP, {"group": 1}], "[2]"),
    ],
)
async def test_workflow_with_an_invalid_node_is_not_stored(node, nodes, field):
    response = await ask(node, "POST", PATH, {"nodes": nodes})
    assert (response.status, response["field"], (await ask(node, "GET", PATH)).status) == (400, "$.nodes" + field, 404)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "pattern", "allowed"),
    [
        ("monitor", "*", "list get"),
        ("viewer", "*", "list get result input"),
        ("producer", "*", "list get result upload"),
        ("manager", "*", "list get result input upload cancel"),
        ("manager", "jobs", "input"),
    ],
)
async def test_workflow_needs_rights_on_all_its_queues(role, pattern, allowed):
    async with keyed_gateway() as node:
        for name in ("jobs", "images"):
            await ask(node, "PUT", f"/v1/queues/{name}", {})
        workflow = {"nodes": [{"group": 2}, STEP, STEP | {"queue": "images"}]}
        await ask(node, "POST", PATH, workflow)
        make_key(node, "A" * 20, "s" * 40, "admin")
        make_key(node, "B" * 20, "s" * 40, role, pattern)
        key = {"Authorization": basic("B" * 20, "s" * 40)}
        found = ["list"] * len((await ask(node, "GET", "/v1/queues/jobs/workflows", **key))["workflows"])
        for name, *request in [
            ("get", "GET", PATH),
            ("result", "GET", PATH + "/result"),
            ("input", "GET", "/v1/queues/jobs/messages/1/input"),
            ("upload", "POST", PATH, workflow),
            ("cancel", "POST", PATH + "/cancel"),
        ]:
            found += [name] * ((await ask(node, *request, **key)).status != 403)
        assert found == allowed.split()


@pytest.mark.parametrize("part", [{"first": 2, "nodes": [STEP]}, {"nodes": [{"chain": 2}], "timeout_ms": 1}])
async def test_workflow_upload_is_finished_or_abandoned_only_with_rights_on_all_its_queues(part):
    async with keyed_gateway() as node:
        for name in ("jobs", "images"):
            await ask(node, "PUT", f"/v1/queues/{name}", {})
        await ask(node, "POST", PATH, {"nodes": [{"chain": 2}, STEP | {"queue": "images"}]})
        make_key(node, "A" * 20, "s" * 40, "admin")
        make_key(node, "B" * 20, "s" * 40, "producer", "jobs")
        make_key(node, "C" * 20, "s" * 40, "producer", "*s")
        narrow, wide = ({"Authorization": basic(letter * 20, "s" * 40)} for letter in "BC")
        assert (await ask(node, "POST", PATH, part, **narrow)).status == 403
        assert (await ask(node, "GET", PATH, **wide))["status"] == "uploading"
        assert (await ask(node, "POST", PATH, part, **wide)).status == 200
        assert (await ask(node, "POST", PATH + "2", {"nodes": [STEP]}, **narrow)).status == 200


@pytest.mark.parametrize(
    ("parts", "remedy"),
    [
        ([{"nodes": [{"chain": 501 - depth} for depth in range(501)] + [STEP]}], "at most 500 chains"),
        ([{"nodes": [{"group": 100}] + [STEP | {"queue": f"q{n}"} for n in range(100)]}], "at most 100 queues"),
        ([{"nodes": [STEP, STEP]}], "Correct the numbers"),
        ([{"nodes": [STEP]}, {"first": 1, "nodes": [STEP]}], "No node can follow"),
    ],
)
async def test_workflow_above_a_fixed_limit_gets_a_remedy_that_can_be_followed(node, parts, remedy):
    responses = [await ask(node, "POST", PATH, part) for part in parts]
    assert remedy in responses[-1]["remedy"]


@pytest.mark.parametrize(
    "other",
    [
        {"message": {"body": "refund", "attributes": {"a": 1, "b": 2}}},
        {"message": {"body_base64": "c2hpcA==", "attributes": {"a": 1, "b": 2}}},
        {"message": {"body": "ship", "attributes": {"a": 1, "b": 3}}},
        {"message": {"body": "ship", "attributes": {"a": 1, "b": 2}, "delay_ms": 5}},
        {"message": {"body": "ship", "attributes": {"a": 1, "b": 2}}, "queue": "images"},
        {"group": 0},
    ],
    ids=["body", "bytes", "attribute", "option", "queue", "kind"],
)
async def test_workflow_id_is_refused_for_other_content_but_not_for_a_retry(node, other):
    def ship(**attributes):
        return {"message": {"body": "ship", "attributes": attributes}}

    head = [{"chain": 2}, STEP]
    await ask(node, "POST", PATH, {"nodes": head})
    await ask(node, "POST", PATH, {"first": 2, "nodes": [ship(a=1, b=2)]})
    for has_ended in (False, True):
        for part in ({"nodes": [*head, other]}, {"first": 2, "nodes": [other]}):
            assert (await ask(node, "POST", PATH, part))["type"] == "urn:trimaran:workflow-exists"
        retry = ship(b=2, a=1, traceparent=f"00-{'1' * 32}-{'2' * 16}-01")
        assert (await ask(node, "POST", PATH, {"nodes": [*head, retry]}, form=MSGPACK))["uploaded"] == 3
        assert len(await receipts(node, "jobs")) == (0 if has_ended else 1)
        await ask(node, "POST", PATH + "/cancel")
