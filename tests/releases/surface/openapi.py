"""The routes, parameters and fields of the OpenAPI document, from which the reference of the HTTP API is generated."""

import json
import re

import msgspec

from trimaran.api.openapi.document import document
from trimaran.api.routes import ROUTES

BOUNDS = {
    "number": ("minimum", "maximum"),
    "integer": ("minimum", "maximum"),
    "string": ("minLength", "maxLength"),
    "array": ("minItems", "maxItems"),
    "object": ("minProperties", "maxProperties"),
}


def names():
    described = json.loads(msgspec.json.encode(document(ROUTES)))
    schemas = described["components"]["schemas"]
    operations = {
        f"{method.upper()} {path}": operation
        for path, methods in described["paths"].items()
        for method, operation in methods.items()
    }
    for route, operation in operations.items():
        body, parameters = operation.get("requestBody", {}), operation.get("parameters", ())
        required = [each["name"] for each in parameters if each.get("required")] + ["a body"] * body.get("required", 0)
        exchanged = [*body.get("content", {}).items(), *operation["responses"].items()]
        provided = [f"{kind} {name}" for kind, content in exchanged for name in ["", *_named(content)]]
        yield route, {"requires": required, "provides": provided}
        for each in parameters:
            yield from _fields(f"{route} {each['name']}", [each["schema"]], _input)
    for part, aspects_of in (("requestBody", _input), ("responses", _output)):
        reached = _named([operation.get(part) for operation in operations.values()])
        for name in reached:
            reached += [other for other in _named(schemas[name]) if other not in reached]
            yield from _fields(name, [schemas[name]], aspects_of)


def _named(value):
    """Return the schemas to which a part of the document refers."""
    return sorted({*re.findall(r'/schemas/(\w+)"', json.dumps(value))})


def _forms(schema):
    """Split unions into schemas of one type each. A reference has its schema's name as its type, and anything None."""
    schema = dict(schema) if isinstance(schema, dict) else {}
    if union := schema.pop("anyOf", None) or schema.pop("oneOf", None):
        return [form for member in union for form in _forms(_intersect(schema, member))]
    if "const" in schema:
        schema["enum"] = [schema["const"]]
    types = schema.get("$ref", "").rpartition("/")[2] or schema.get("type") or ("enum" if "enum" in schema else None)
    return [schema | {"type": name} for name in (types if isinstance(types, list) else [types])]


def _intersect(shared, member):
    required = [*shared.get("required", ()), *member.get("required", ())]
    return (
        shared
        | member
        | {"required": required, "properties": member.get("properties", {}) | shared.get("properties", {})}
    )


def _fields(name, schemas, aspects_of, is_required=False):
    """Yield a name with its aspects, and then everything inside it. Alternatives count as their union."""
    forms = [form for schema in schemas for form in _forms(schema)]
    yield name, aspects_of(forms, is_required)
    inner = {}
    for form in forms:
        for field, schema in form.get("properties", {}).items():
            inner.setdefault(f".{field}", []).append(schema)
        if members := form.get("items") or form.get("additionalProperties"):
            inner.setdefault("[]", []).append(members)
    for suffix, found in inner.items():
        yield from _fields(name + suffix, found, aspects_of, suffix[1:] in _required(forms))


def _types(forms):
    types = {form["type"] for form in forms}
    return None if None in types else sorted(types | ({"integer"} if "number" in types else set()))


def _required(forms):
    objects = [{*form.get("required", ())} for form in forms if form["type"] == "object"]
    return sorted(set.intersection(*objects)) if objects else []


def _enumerated(forms):
    return sorted({json.dumps(value) for form in forms for value in form.get("enum", ())})


def _output(forms, is_required):
    return {"returns": _types(forms), "provides": _enumerated(forms) + ["a value in every response"] * is_required}


def _input(forms, is_required):
    aspects = {"types": _types(forms), "requires": _required(forms)}
    if not is_required:
        aspects["default"] = forms[0].get("default", "unstated")
    forms = [form for form in forms if form["type"] != "null"]
    if all("enum" in form for form in forms):
        return aspects | {"values": _enumerated(forms)}
    for lower, upper in {*BOUNDS.values()}:
        bounded = [form for form in forms if BOUNDS.get(form["type"]) == (lower, upper)]
        for bound, loosest in ((lower, min), (upper, max)):
            if bounded and all(bound in form for form in bounded):
                aspects[bound] = loosest(form[bound] for form in bounded)
    strings = [form for form in forms if form["type"] == "string"]
    if strings and all("pattern" in form for form in strings):
        aspects["pattern"] = "|".join(sorted({form["pattern"] for form in strings}))
    return aspects
