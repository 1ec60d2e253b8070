"""The surface that an OpenAPI document describes: routes, parameters, and the fields of requests and responses."""

import json
import re

JSON = "application/json"
TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}
BOUNDS = {
    "number": ("minimum", "maximum"),
    "integer": ("minimum", "maximum"),
    "string": ("minLength", "maxLength"),
    "array": ("minItems", "maxItems"),
    "object": ("minProperties", "maxProperties"),
}
DEPTH_MAX = 8
"""Filters are recursive."""


def route_name(method, template):
    """Path parameters lose their names, which no client sends."""
    return f"{method.upper()} {re.sub(r'{[^}]*}', '{}', template)}"


def documented_surface(document):
    surface = {}

    def add(subject, schemas, is_request):
        surface.update(_fields(document, subject, schemas, is_request))

    for template, methods in document["paths"].items():
        for method, operation in methods.items():
            route, body = route_name(method, template), operation.get("requestBody", {})
            required = ["a body"] if body.get("required") else []
            for number, parameter in enumerate(operation.get("parameters", ())):
                name = f"{parameter['in']} {number if parameter['in'] == 'path' else parameter['name']}"
                required += [name] if parameter.get("required") else []
                add(f"{route} {name}", [parameter["schema"]], True)
            surface[route] = {"requires": required}
            for media_type, media in body.get("content", {}).items():
                surface[f"{route} as {media_type}"] = {}
                if media_type == JSON:
                    add(f"{route} request", [media["schema"]], True)
            for status, response in operation["responses"].items():
                for media_type, media in response.get("content", {}).items():
                    if media_type.endswith("json"):
                        add("problem" if status == "default" else f"{route} {status}", [media["schema"]], False)
    return surface


def _alternatives(document, schema):
    """Resolve references and unions into schemas of one type each. The type is None where anything is allowed."""
    schema = dict(schema) if isinstance(schema, dict) else {}
    if reference := schema.pop("$ref", None):
        return _alternatives(document, document["components"]["schemas"][reference.rpartition("/")[2]] | schema)
    if union := schema.pop("anyOf", None) or schema.pop("oneOf", None):
        members = [found for member in union for found in _alternatives(document, member)]
        return [found for member in members for found in _alternatives(document, _intersect(schema, member))]
    if "const" in schema:
        schema["enum"] = [schema["const"]]
    if (values := schema.get("enum")) and all(type(value) is int for value in values):
        schema |= {"minimum": min(values), "maximum": max(values)}
    types = schema.get("type") or {TYPES[type(value)] for value in schema.get("enum", ())} or [None]
    return [schema | {"type": name} for name in ([types] if isinstance(types, str) else types)]


def _intersect(shared, member):
    combined = shared | member | {"type": member["type"] or shared.get("type")}
    combined["required"] = [*shared.get("required", ()), *member.get("required", ())]
    combined["properties"] = member.get("properties", {}) | shared.get("properties", {})
    return combined


def _fields(document, subject, schemas, is_request, depth=0, is_required=False):
    """Yield the subject with its aspects, and then everything inside it. Alternatives count as their union."""
    forms = [form for schema in schemas for form in _alternatives(document, schema)]
    yield subject, _request_aspects(forms) if is_request else _response_aspects(forms, is_required)
    inner = {}
    for form in forms if depth < DEPTH_MAX else ():
        for name, schema in form.get("properties", {}).items():
            inner.setdefault(f".{name}", []).append(schema)
        if form["type"] == "array":
            inner.setdefault("[]", []).append(form.get("items"))
        if form["type"] == "object" and not form.get("properties"):
            inner.setdefault(".{}", []).append(form.get("additionalProperties"))
    for suffix, found in inner.items():
        yield from _fields(document, subject + suffix, found, is_request, depth + 1, suffix[1:] in _required(forms))


def _types(forms):
    types = {form["type"] for form in forms}
    return None if None in types else sorted(types | ({"integer"} if "number" in types else set()))


def _required(forms):
    objects = [{*form.get("required", ())} for form in forms if form["type"] == "object"]
    return sorted(set.intersection(*objects)) if objects else []


def _response_aspects(forms, is_required):
    values = sorted({value for form in forms for value in form.get("enum", ()) if isinstance(value, str)})
    return {"returns": _types(forms), "provides": values} | ({"always present": True} if is_required else {})


def _request_aspects(forms):
    aspects = {"types": _types(forms), "requires": _required(forms)}
    aspects["default"] = next((form["default"] for form in forms if "default" in form), None)
    forms = [form for form in forms if form["type"] != "null"]
    if all("enum" in form for form in forms):
        return aspects | {"values": sorted({json.dumps(value) for form in forms for value in form["enum"]})}
    for lower, upper in {*BOUNDS.values()}:
        bounded = [form for form in forms if BOUNDS.get(form["type"]) == (lower, upper)]
        for bound, loosest in ((lower, min), (upper, max)):
            if bounded and all(bound in form for form in bounded):
                aspects[bound] = loosest(form[bound] for form in bounded)
        if lower != "minimum" and aspects.get(lower) == 0:
            del aspects[lower]
    strings = [form for form in forms if form["type"] == "string"]
    if strings and all("pattern" in form for form in strings):
        aspects["pattern"] = "|".join(sorted({form["pattern"] for form in strings}))
    return aspects
