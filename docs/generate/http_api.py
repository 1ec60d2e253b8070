"""http-api.md: every route and schema of the OpenAPI document, with roles and examples."""

import json
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

from docs.generate import live
from docs.generate.markup import Row, anchor, codes, common_rows, fenced, inline, prose, table
from docs.generate.schemas import Schema, describe, fields, type_of
from trimaran.api.access.declarations import DECLARING_ROUTES
from trimaran.api.access.rights import ROLES
from trimaran.api.http.request import JSON
from trimaran.api.openapi.document import document
from trimaran.api.openapi.route import DocumentedRoute, Section
from trimaran.api.routes import ROUTES
from trimaran.storage.rights import Right

_SUBSCRIBERS = "`manager` or `admin`; or `subscriber`, with `manager` on the subscription's queue"
_ROLES = {
    "POST /v1/transactions": "`producer` to send and `consumer` to ack, nack or extend; or `manager` or `admin`",
    "POST /v1/topics/{topic}/messages": "`producer`, `manager`, `admin`. A dry run also accepts the other roles",
    "DELETE /v1/queues/{queue}/messages/{message_id}": "`manager`, `admin`, and the `producer` that sent it",
    "POST /v1/queues/{queue}/workflows/{workflow}/cancel": "`manager`, `admin`, and the `producer` that enqueued it",
    "POST /v1/queues/{queue}/workflows/{workflow}/signals/{signal}": "`manager`, `admin`, and its own `producer`",
    "GET /v1/queues/{queue}/workflows/{workflow}/result": "`viewer`, `producer`, `consumer`, `manager`, `admin`",
    "PUT /v1/topics/{topic}/subscriptions/{subscription}": _SUBSCRIBERS,
    "DELETE /v1/topics/{topic}/subscriptions/{subscription}": _SUBSCRIBERS,
    "POST /": "depends on the action; see [SQS](../use/sqs.md) and [SNS](../use/sqs.md#publish-with-sns)",
}
"""Routes whose required role depends on the request's body, or that accept either of two rights."""
_WIDTH = 100
_HEADER = ("Parameter", "In", "Type", "Description")


def blocks() -> list[str]:
    """Return the page."""
    described = document(ROUTES)
    responses = live.first_responses()
    common = common_rows(*_parameters(operation) for path in described["paths"].values() for operation in path.values())
    page = [
        "# HTTP API",
        prose("""Every node serves these routes, and describes them at `/openapi.json`.
            [HTTP API basics](../use/queues.md) explains encodings, retries and authentication, and [Errors](errors.md)
            lists the error responses. An
            [access key](../operate/access-keys.md) needs one of the listed roles, and a pattern that matches the queue
            or topic. A `time` is an RFC 3339 string. The fields of each body are under [Schemas](#schemas)."""),
        "## Common parameters",
        "Each route below says which of these parameters it takes, unless its path shows them.",
        table(_HEADER, common),
    ]
    for section in Section:
        routes = [route for route in ROUTES if route.section is section]
        index = [(f"[`{each.method} {each.path}`]({anchor(_title(each))})", inline(each.summary)) for each in routes]
        page += [f"## {section}", table(("Route", "Purpose"), index)]
        for route in routes:
            page += _route(route, described["paths"][route.path][route.method.lower()], common)
            page += _example(route, responses)
    page.append("## Schemas")
    for name, schema in sorted(described["components"]["schemas"].items()):
        page.append(f"### {name} object")
        if name in ("Settings", "SettingsChange"):
            page.append("[Queue settings](queue-settings.md) describes the settings.")
        else:
            page.append(prose(inline(schema.get("description", ""))))
        page.append(fields(schema))
    return page


def _title(route: DocumentedRoute) -> str:
    return f"{route.method} {'the root path' if route.path == '/' else route.path}"


def _roles(route: DocumentedRoute) -> str:
    if special := _ROLES.get(f"{route.method} {route.path}"):
        return special
    if route.section is Section.CHECKS:
        return "those of the PUT, or any with `read_only=true`"
    if route.right is Right.OPEN:
        return "no key is needed"
    roles = [role for role, rights in ROLES.items() if route.right in rights]
    return "any" if len(roles) == len(ROLES) else codes(roles)


def _route(route: DocumentedRoute, operation: Schema, common: list[Row]) -> Iterator[str]:
    yield f"### {_title(route)}"
    yield inline(route.summary) + "."
    facts = [f"Role: {_roles(route)}"]
    if (route.method, route.path) in DECLARING_ROUTES:
        facts[0] += ". If the request changes nothing, the roles of the GET are enough"
    if request := operation.get("requestBody"):
        optional = "" if request["required"] else " (optional)"
        others = f". Also accepts {codes(route.other_request_types)}" if route.other_request_types else ""
        facts.append(f"Request body: {type_of(request['content'][JSON]['schema'])}{optional}{others}")
    for status in route.responses:
        content = operation["responses"][str(status)].get("content")
        facts.append(f"Response {status}" + (f": {type_of(content[JSON]['schema'])}" if content else ""))
    rows = _parameters(operation)
    if shared := [row[0] for row in rows if row in common and row[1] != "path"]:
        facts.append(f"[Common parameters](#common-parameters): {', '.join(shared)}")
    yield "\n".join(f"- {fact}." for fact in facts)
    yield table(_HEADER, (row for row in rows if row not in common))


def _parameters(operation: Schema) -> list[Row]:
    return [
        (
            f"`{each['name']}`",
            each["in"],
            type_of(each["schema"]),
            describe(each["name"], each["schema"], each.get("description", "")),
        )
        for each in operation["parameters"]
    ]


def _example(route: DocumentedRoute, responses: dict[str, Any]) -> Iterator[str]:
    example = route.examples[0]
    response = responses[route.name] if example.is_run else example.response
    key = f"\nIdempotency-Key: {example.key}" if example.key else ""
    status = f"{example.status} {HTTPStatus(example.status).phrase}"
    for head, body in ((f"{route.method} {example.path}{key}", example.body), (status, response)):
        yield fenced(head if body is None else f"{head}\n\n{_json(body)}", "text")


def _json(value: Any, indent: str = "") -> str:
    """Format JSON, keeping each value on one line if it fits. Long arrays are cut short."""
    line = json.dumps(value, ensure_ascii=False)
    inner = indent + "  "
    if len(indent + line) <= _WIDTH or not isinstance(value, dict | list):
        return line
    if isinstance(value, dict):
        items = [f"{json.dumps(name)}: {_json(each, inner)}" for name, each in value.items()]
        brackets = "{}"
    else:
        items = [_json(each, inner) for each in value[:2]] + ["…"] * (len(value) > 2)
        brackets = "[]"
    return f"{brackets[0]}\n" + ",\n".join(inner + item for item in items) + f"\n{indent}{brackets[1]}"
