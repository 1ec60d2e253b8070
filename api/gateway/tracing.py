"""Copies a send request's W3C trace context into the attributes of its messages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from aiohttp import web
from msgspec import UNSET

from trimaran.api.gateway.message_format import ATTRIBUTES_MAX, MessageIn, PackedMessageIn

TRACEPARENT = "traceparent"
TRACESTATE = "tracestate"
TRACEPARENT_FORM = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}", re.ASCII)
TRACESTATE_FORM = re.compile(r"[ -~]{1,512}", re.ASCII)
"""512 characters is the length that every implementation must propagate:
https://www.w3.org/TR/trace-context/#tracestate-limits
"""


def trace_of(request: web.Request) -> dict[str, str]:
    """Return the request's trace context as attributes. An invalid traceparent is ignored, as the standard requires."""
    parent = request.headers.get("traceparent")
    return {} if parent is None else trace_attributes(parent, ",".join(request.headers.getall("tracestate", [])))


def trace_attributes(parent: str, state: str) -> dict[str, str]:
    """Return a traceparent and a tracestate as attributes, without those that are invalid."""
    if not TRACEPARENT_FORM.fullmatch(parent):
        return {}
    return {TRACEPARENT: parent, **({TRACESTATE: state} if TRACESTATE_FORM.fullmatch(state) else {})}


def attach_trace(trace: Mapping[str, str], messages: Iterable[MessageIn | PackedMessageIn]) -> None:
    """Add the trace context to messages that have none and are below the limit on attributes."""
    if not trace:
        return
    for message in messages:
        given = {} if message.attributes is UNSET else message.attributes
        if TRACEPARENT not in given and len(given) + len(trace) <= ATTRIBUTES_MAX:
            message.attributes = {**given, **trace}
