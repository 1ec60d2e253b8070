"""Describes JSON schemas as Markdown tables."""

import json
from typing import Any

from docs.generate.markup import anchor, bounds, codes, inline, table

Schema = dict[str, Any]


def type_of(schema: Schema) -> str:
    """Return a schema's type in words, with links to the schemas that it refers to."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}]({anchor(f'{name} object')})"
    if alternatives := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(dict.fromkeys(map(type_of, alternatives)))
    if "enum" in schema:
        return codes(schema["enum"])
    kind = schema.get("type", "any")
    if kind == "array" and schema.get("items"):
        return f"array of {type_of(schema['items'])}"
    if kind == "object" and isinstance(values := schema.get("additionalProperties"), dict):
        return f"map of {type_of(values)}"
    if schema.get("format") == "date-time":
        return "time"
    return " or ".join(kind) if isinstance(kind, list) else str(kind)


def describe(name: str, schema: Schema, description: str = "") -> str:
    """Return the description of a field or parameter, followed by its range and default."""
    for alternative in schema.get("anyOf", ()):
        schema = alternative | schema
    notes = [inline(description or schema.get("description", ""))]
    highest = schema.get("maximum")
    if highest is not None and highest < 2**53 - 1 and "not" not in schema:
        notes.append(f"Range: {bounds(name, schema.get('minimum'), highest)}.")
    if "maxItems" in schema:
        notes.append(f"At most {schema['maxItems']:,} items.")
    if schema.get("default") not in (None, "", [], {}):
        notes.append(f"Default: `{json.dumps(schema['default'])}`.")
    return " ".join(notes).strip()


def fields(schema: Schema) -> str:
    """Return the table of an object's fields, or the alternatives of a union."""
    if "properties" not in schema:
        return f"One of: {type_of(schema)}."
    required = schema.get("required", ())
    rows = [
        (f"`{name}`", type_of(field), "yes" if name in required else "", describe(name, field))
        for name, field in schema["properties"].items()
    ]
    return table(("Field", "Type", "Required", "Description"), rows)
