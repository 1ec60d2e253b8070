"""Filters as requests carry them: JSON within JSON, or within msgpack."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import UNSET, UnsetType

from trimaran.api.http.fields import Id, said
from trimaran.api.http.problem import invalid, too_deep
from trimaran.api.http.request import MSGPACK
from trimaran.storage.filters.compiler import compile_filter
from trimaran.storage.filters.conditions import FilterError
from trimaran.storage.filters.filter import FilterScope
from trimaran.storage.limits import CONSUMER_FILTER_BYTES_MAX, FILTER_STEPS_MAX

FilterIn = Annotated[msgspec.Raw, said("Only what it matches: see docs/filters.md.", type=["object", "null"])]
"""A filter in a request: JSON within JSON, or within msgpack."""


def read_consumer_filter(form: str, given: msgspec.Raw | UnsetType, on: FilterScope) -> str:
    """The filter of a receive; empty: none. Those that differ in white space alone are one. Raises `Problem`."""
    if given is UNSET or bytes(given) in (b"null", b"\xc0"):
        return ""
    text = msgspec.json.format(read_filter(form, given, on, "$.filter"), indent=-1)
    size = len(text.encode())
    if size > CONSUMER_FILTER_BYTES_MAX:
        detail = f"the filter has {size} bytes, at most {CONSUMER_FILTER_BYTES_MAX} are allowed for a receive"
        raise invalid(
            "$.filter",
            detail,
            "Let a topic's subscription filter: it may say more.",
            CONSUMER_FILTER_BYTES_MAX,
        )
    return text


def _refuse_extension(code: int, _: memoryview) -> Any:
    raise TypeError(f"there is an extension of the type {code}")


def read_filter(form: str, given: msgspec.Raw, on: FilterScope, field: str) -> str:
    """The filter's JSON, checked. `form`: the request's media type. Raises `Problem`, which says where the fault is."""
    raw = bytes(given)
    if form == MSGPACK:
        try:
            raw = msgspec.json.encode(msgspec.msgpack.decode(raw, ext_hook=_refuse_extension))
        except RecursionError:
            raise too_deep(field) from None
        except (msgspec.MsgspecError, TypeError, ValueError) as error:
            detail = f"JSON cannot say this: {str(error)[:100]}"
            raise invalid(field, detail, "Use maps, lists, texts and numbers.") from None
    text = raw.decode()
    try:
        compile_filter(text, on)
    except FilterError as error:
        raise invalid(
            f"{field}{error.position}", error.reason, "docs/filters.md has the language.", error.limit
        ) from None
    return text


class GivenUpOut(msgspec.Struct):
    """The last message that it took too long to put to the filter: it counts as not matching."""

    message_id: Id
    detail: str


def given_up(message_id: int) -> GivenUpOut | UnsetType:
    """The message that a filter of consumers took too long for, if there is one, and what to do."""
    if not message_id:
        return UNSET
    detail = (
        f"To find out whether it matches takes more than {FILTER_STEPS_MAX} steps, so it counts as not matching. "
        "Simplify the filter, or receive the message without one (docs/filters.md)."
    )
    return GivenUpOut(message_id, detail)
