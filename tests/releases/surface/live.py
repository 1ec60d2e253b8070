"""The surface of running nodes: the OpenAPI document, responses to requests, metrics, and the output of commands.

An undocumented alias is absent from /openapi.json. It counts as present if the working tree marks it as a legacy field,
if a request uses it successfully, or if a response contains it.
"""

import json
import re
import runpy
from urllib.parse import parse_qsl

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from tests.processes.nodes import Cluster
from tests.releases.checkout import WORKING_TREE
from tests.releases.surface.openapi import JSON, documented_surface, route_name
from tests.releases.surface.requests import REQUESTS, Request
from tests.releases.surface.static import probe
from tests.waiting import eventually
from trimaran.api.openapi import document as openapi
from trimaran.api.routes import ROUTES

RECEIPT = re.compile(r'"receipt": "(\w+)"')
TIMING_DEPENDENT = re.compile(r"/v1/(cluster|problems|flow|audit|queues/[^/]+/(flow|redrive))|/readyz")
"""Routes whose optional fields come and go. Only their documented fields are required of later releases."""
ENUMERATED_LABELS = ("state", "event", "kind", "step", "cause")
"""Labels whose values are public too: dashboards select by them."""


def requests_of(release):
    """The examples of the release's own OpenAPI document, which form one sequence, and then `REQUESTS`."""
    [path] = (release.tree / "api").rglob("examples.py")
    examples = runpy.run_path(str(path))["EXAMPLES"]
    return [Request(line, body, key=key, example=response) for line, body, _, response, key in examples] + REQUESTS


async def live_surface(source, requests, directory, *, is_release):
    directory.mkdir()
    cluster = Cluster(directory, count=2)  # the smallest cluster that has metrics about peers
    source.install(*cluster.nodes.values())
    async with cluster:
        leader = await cluster.leader()
        if source == WORKING_TREE:
            document = msgspec.to_builtins(openapi.document(ROUTES, with_legacy=True))
        else:
            document = await cluster.ok(leader, "GET", "/openapi.json")
        surface = documented_surface(document)
        receipts = {}
        for number, request in enumerate(requests, 1):
            status, response = await _send(cluster, leader, request, receipts)
            if is_release and request.is_large and status >= 400:
                continue
            name = f"response to {request.name or f'{request.line} (request {number})'}"
            surface[name] = {"status": status, "error type": response.get("type") if status >= 400 else None}
            if status < 400 and not (is_release and (request.name or TIMING_DEPENDENT.search(request.line))):
                for subject in _used(document, request, status, response):
                    surface.setdefault(subject, {"undocumented": True})
        surface |= await eventually(lambda: _metrics(cluster), "the leader exports metrics of queues", poll_s=0.2)
        [outputs] = probe(source, "outputs", directory, TRIMARAN_URL=cluster.nodes[leader].url)
        return surface | outputs


async def _send(cluster, node, request, receipts):
    """Send a request. `receipts` maps the receipts in the examples to those that this cluster has issued."""
    method, path = request.line.split()
    body = (
        None if request.body is None else re.sub(r"\w+", lambda m: receipts.get(m[0], m[0]), json.dumps(request.body))
    )
    headers = {"Content-Type": request.media_type} if body else {}
    headers |= {"Idempotency-Key": request.key} if request.key else {}
    async with cluster.http.request(method, cluster.nodes[node].url + path, data=body, headers=headers) as reply:
        response = json.loads(await reply.read() or "{}")
    issued = [RECEIPT.findall(json.dumps(each)) for each in (request.example, response)]
    receipts.update(zip(*issued, strict=False))
    return reply.status, response


def _used(document, request, status, response):
    """The subjects that a successful exchange has shown to exist."""
    method, target = request.line.split()
    path, _, query = target.partition("?")
    templates = (each for each in document["paths"] if re.fullmatch(re.sub(r"{[^}]*}", "[^/]+", each), path))
    route = route_name(method, next(templates, path))
    yield route
    yield from (f"{route} query {name}" for name, _ in parse_qsl(query))
    yield from _paths(f"{route} {status}", response)
    if request.body is not None:
        yield f"{route} as {request.media_type}"
        yield from _paths(f"{route} request", request.body) if request.media_type == JSON else ()


def _paths(subject, value):
    yield subject
    if isinstance(value, dict):
        for name, member in value.items():
            yield from _paths(f"{subject}.{name}", member)
    elif isinstance(value, list):
        for item in value:
            yield from _paths(f"{subject}[]", item)


async def _metrics(cluster):
    surface = {}
    for node in cluster.nodes.values():
        async with cluster.http.get(f"{node.url}/metrics") as reply:
            families = list(text_string_to_metric_families(await reply.text()))
        for family in families:
            aspects = surface.setdefault(f"metric {family.name}", {"type": family.type, "provides": []})
            labels = {item for sample in family.samples for item in sample.labels.items()}
            found = {f"{name}={value}" if name in ENUMERATED_LABELS else name for name, value in labels}
            aspects["provides"] = sorted({*aspects["provides"], *found})
    return surface if surface.get("metric trimaran_queue_bytes", {}).get("provides") else None
