"""Classes with fields: dataclasses, attrs classes, msgspec structs and pydantic models."""

import dataclasses
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import msgspec


def is_model(kind: Any) -> bool:
    """Whether `kind` is a pydantic model class."""
    return isinstance(kind, type) and hasattr(kind, "model_validate_json")


def is_record(kind: Any) -> bool:
    """Whether `kind` is a class with fields."""
    return attribute_names(kind) is not None


def is_named_tuple(kind: Any) -> bool:
    """Whether the class `kind` is a named tuple."""
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def is_typed_dict(kind: Any) -> bool:
    """Whether the class `kind` is a `TypedDict`, also one of `typing_extensions`."""
    return issubclass(kind, dict) and hasattr(kind, "__total__")


def fields_of(record: Any) -> dict[str, Any]:
    """Return the values of a record's fields, by name."""
    kind: Any = type(record)
    if is_model(kind):
        return {name: getattr(record, name) for name in kind.model_fields} | (record.model_extra or {})
    return {name: getattr(record, name) for name in field_names(kind) or () if hasattr(record, name)}


def extra_attributes(sent: Any, received: Any) -> list[str]:
    """Return the attributes that were set on a record and that its copy lacks. A cached property does not count."""
    names = getattr(sent, "__dict__", ())
    return [name for name in names if name not in vars(received) and not _is_implied(type(sent), name)]


def _is_implied(kind: type, name: str) -> bool:
    return name == "__orig_class__" or hasattr(getattr(kind, name, None), "__get__")


def field_of_key(record: Any, key: Any) -> str | None:
    """Return the field that `key` has filled when `record` was decoded from a dictionary. None: it was ignored."""
    kind: Any = type(record)
    if issubclass(kind, msgspec.Struct):
        tag = kind.__struct_config__.tag_field
        return {tag: tag, **dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))}.get(key)
    if not is_model(kind):
        return key if key in (field_names(kind) or ()) else None
    for name in record.model_fields_set:
        alias = getattr(kind.model_fields.get(name), "validation_alias", None)
        for choice in getattr(alias, "choices", [alias]):
            if key in (name, choice):
                return str(name)
            if key in getattr(choice, "path", ())[:1]:  # The field is only a part of the key's value.
                return ""
    return None


@lru_cache(maxsize=1024)
def field_names(kind: Any) -> tuple[str, ...] | None:
    """Return the field names of a dataclass, a struct or an attrs class, and None for any other class."""
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else getattr(kind, "__attrs_attrs__", None)
    return None if fields is None else tuple(field.name for field in fields)


@lru_cache(maxsize=1024)
def attribute_names(kind: Any) -> tuple[str, ...] | None:
    """Return the attributes that hold the values of a record's fields, and None for any other class."""
    return (*kind.model_fields, "__pydantic_extra__") if is_model(kind) else field_names(kind)


def create_record(kind: Any, values: Mapping[str, Any]) -> Any:
    """Call a class with the values of its fields. A field that its constructor does not take is set afterwards."""
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else getattr(kind, "__attrs_attrs__", ())
    later = {field.name for field in fields if not field.init}
    parameters = {field.name: getattr(field, "alias", field.name) for field in fields}
    record = kind(**{parameters.get(name, name): value for name, value in values.items() if name not in later})
    for name in later & values.keys():
        set_field(record, name, values[name])
    return record


def set_field(record: Any, name: str, value: Any) -> None:
    """Set a field, even if the record is frozen."""
    assign: Any = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
    assign(record, name, value)
