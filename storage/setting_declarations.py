"""How a queue setting is declared: by annotations on its field in `storage.settings.QueueSettings`.

The checks, the level of a `PutQueue`, the HTTP API, the command, definitions files, the console's form, the reference
and the clients' types are all derived from the field. Its name gives the unit: `_ms` ends the name of a duration, and
`bytes` is part of the name of a size.
"""

from enum import StrEnum
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin

import msgspec

from trimaran.storage.levels import LEVEL_MIN


class Section(StrEnum):
    """The headings of the console's form, in order."""

    DELIVERY = "Delivery"
    RETRIES = "Retries and dead letters"
    RETENTION = "Retention"
    SIZE = "Size limits"
    RATE = "Rate and concurrency"
    ORDER = "Order"
    DEDUPLICATION = "Deduplication"
    WARNINGS = "Warnings"
    LABELS = "Labels"


class Setting(NamedTuple):
    """The declaration of a queue setting. Its description is in a `msgspec.Meta` beside it."""

    label: str
    section: Section | None
    """None for a setting that no longer has an effect. The form, the reference and the Python client omit it."""
    level: int
    """The level that any value other than the default needs. The rules read it, so a released value stays."""
    limits: tuple[int, int] | None = None
    """The lowest and the highest value of a number. The rules read them too. They must not be constraints of
    `msgspec.Meta`, because a value outside them must be decoded and then refused.
    """
    allows_zero: bool = False
    """Whether 0 is allowed although it is below the limits."""
    members_max: int = 0
    """The maximum size of a map of strings."""
    allowed: str = ""
    """What a text or a list may hold, in words for the reference."""
    example: str = ""
    """A value in JSON, if the setting is an object or a list."""
    hint: str = ""
    """What the form shows in an empty field, instead of the default."""


class Part(NamedTuple):
    """The declaration of one member of a compound setting, such as a rate. Its fields mean the same as in `Setting`."""

    label: str
    limits: tuple[int, int] | None = None
    hint: str = ""


class Field[D: (Setting, Part)](NamedTuple):
    """A field with its declaration."""

    type: Any
    """The type without annotations."""
    default: Any
    """`msgspec.NODEFAULT` if the field is required."""
    description: str
    declared: D

    @property
    def compound(self) -> Any:
        """The struct that holds the parts of a compound setting; None for any other setting."""
        return next((each for each in get_args(self.type) if hasattr(each, "__struct_fields__")), None)


def read_parts(struct: type[msgspec.Struct]) -> dict[str, Field[Part]]:
    """Return the fields of a compound setting. Raises `TypeError` if a declaration is incomplete."""
    return {each.name: _read(each, Part) for each in msgspec.structs.fields(struct)}


def read_settings(struct: type[msgspec.Struct]) -> dict[str, Field[Setting]]:
    """Return the fields of a queue's settings. Raises `TypeError` if a declaration is incomplete or unsafe."""
    fields = {each.name: _read(each, Setting) for each in msgspec.structs.fields(struct)}
    for name, field in fields.items():
        kinds = {get_origin(each) or each for each in (field.type, *get_args(field.type))}
        if not field.description:
            raise TypeError(f"{name} has no description. Annotate it with Meta(description=...).")
        if dict in kinds and not field.declared.members_max:
            raise TypeError(f"{name} has no maximum size. Give its Setting members_max.")
        if (field.compound or kinds & {dict, list}) and not field.declared.example:
            raise TypeError(f"{name} has no example. Give its Setting one.")
        if field.declared.level > LEVEL_MIN and not _is_always_omitted(field):
            remedy = "Use a number up to 256, an empty value, or a choice that is a Python name."
            raise TypeError(f"{name} has a default that could be encoded below its level. {remedy}")
    return fields


def _is_always_omitted(field: Field[Setting]) -> bool:
    """Whether the default is left out of an encoding even if a client has spelled it out.

    msgspec omits a value only if it is empty or *is* the default, and Python shares only small numbers and names. Any
    other default would need no level, but would reach nodes that cannot decode the field.
    """
    if get_origin(field.type) is Literal:
        return str(field.default).isidentifier()
    return not field.default or field.default in range(257)


def _read[D: (Setting, Part)](field: msgspec.structs.FieldInfo, expected: type[D]) -> Field[D]:
    kind, *notes = get_args(field.type) if get_origin(field.type) is Annotated else (field.type,)
    declared = next((each for each in notes if isinstance(each, expected)), None)
    if declared is None or not declared.label:
        raise TypeError(f"{field.name} has no label. Annotate it with {expected.__name__}(...).")
    if kind is int and declared.limits is None:
        raise TypeError(f"{field.name} has no range. Give its {expected.__name__} limits.")
    description = next((each.description for each in notes if isinstance(each, msgspec.Meta)), None)
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return Field(kind, default, description or "", declared)
