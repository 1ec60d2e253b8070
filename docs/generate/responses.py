"""Generates `api/responses.py`, the response types of the native API in a form that needs none of the server's modules.

The command line cannot decode into the API's own structs: it runs without the extra `server`, talks to nodes of other
releases, and prints their responses unchanged. Typed dictionaries let mypy check its keys at no cost in any of these.
"""

from __future__ import annotations

import json
from pathlib import Path

from msgspec import NODEFAULT
from msgspec import inspect as types

from trimaran.api.http.legacy import LEGACY_KEYWORD
from trimaran.api.routes import ROUTES

FILE = Path(__file__).parents[2] / "api" / "responses.py"
_HEAD = '''"""The responses of the native API as decoded documents, for the command line and the console.

`make reference` generates this file from the types of the same names in the routes. Do not edit it. A node of an
earlier release omits the fields that were added since, so read those with `get`.
"""

# ruff: noqa: D101
from typing import Any, Literal, NotRequired, TypedDict
'''
_SCALARS = {
    types.AnyType: "Any",
    types.BoolType: "bool",
    types.FloatType: "float",
    types.IntType: "int",
    types.NoneType: "None",
    types.RawType: "Any",
    types.StrType: "str",
}
_Record = types.StructType | types.TypedDictType


def render() -> str:
    """Return the module's source."""
    classes = _Classes()
    for route in ROUTES:
        for response in route.responses.values() if route.path.startswith("/v1/") else ():
            classes.annotation(types.type_info(response))
    return "\n\n".join([_HEAD, *classes.sources.values()])


class _Classes:
    """Collects the source of each class, after that of the classes that it refers to."""

    def __init__(self) -> None:
        self.sources: dict[type, str] = {}

    def annotation(self, kind: types.Type) -> str:
        match kind:
            case types.Metadata():
                return self.annotation(kind.type)
            case types.UnionType():
                return " | ".join(map(self.annotation, kind.types))
            case types.ListType():
                return f"list[{self.annotation(kind.item_type)}]"
            case types.DictType():
                return f"dict[str, {self.annotation(kind.value_type)}]"
            case types.LiteralType():
                return f"Literal[{', '.join(map(json.dumps, kind.values))}]"
            case types.StructType() | types.TypedDictType():
                self._add(kind)
                return kind.cls.__name__
        return _SCALARS[type(kind)]

    def _add(self, record: _Record) -> None:
        if record.cls in self.sources:
            return
        name = record.cls.__name__
        lines = [f"class {name}(TypedDict):"]
        for field in record.fields:
            if not _is_legacy(field.type):
                annotation = self.annotation(field.type)
                is_optional = _is_optional(record, field)
                lines.append(f"    {field.encode_name}: {f'NotRequired[{annotation}]' if is_optional else annotation}")
        if any(known.__name__ == name for known in self.sources):
            raise ValueError(f"two response types are named {name}: rename one")
        self.sources[record.cls] = "\n".join(lines) + "\n"


def _is_legacy(kind: types.Type) -> bool:
    return isinstance(kind, types.Metadata) and LEGACY_KEYWORD in (kind.extra_json_schema or {})


def _is_optional(record: _Record, field: types.Field) -> bool:
    """Whether a response may lack the field. A struct encodes every default except `UNSET`, unless it omits them."""
    if field.required:
        return False
    has_default = field.default is not NODEFAULT or field.default_factory is not NODEFAULT
    return not (isinstance(record, types.StructType) and has_default and not record.cls.__struct_config__.omit_defaults)


if __name__ == "__main__":  # a process of its own, because the pages import this file through the CLI
    FILE.write_text(render(), encoding="utf-8")
