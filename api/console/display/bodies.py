"""Format a message body for display: as JSON with its numbers unchanged, as text, or as a hex dump."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from markupsafe import Markup, escape

from trimaran.api.console.display.formatting import visible

SHOWN_CHARACTERS = 64 * 1024
SHOWN_BYTES = 4096
"""The display limits for a body. A hex dump shows less, because each byte takes four characters."""
DEPTH_MAX = 100
PIECES_MAX = 10_000
"""JSON beyond these limits of depth and size is shown as text, because indenting it could produce megabytes."""


class Body(NamedTuple):
    """A body in one display format, with the list of formats that are available for it."""

    format: str
    formats: list[str]
    text: str
    bytes: int
    is_truncated: bool


class _Number(str):
    """A JSON number kept as text, so that digits beyond a float's precision are preserved."""


_JSON_OPTIONS: dict[str, Any] = {"object_pairs_hook": tuple} | {
    f"parse_{kind}": _Number for kind in ("int", "float", "constant")
}


def format_body(body: str | bytes, wanted: str) -> Body:
    """Format the body as `wanted` if possible, and otherwise in the most readable format."""
    raw = body.encode() if isinstance(body, str) else body
    formats = ["hex"]
    pretty = None
    if isinstance(body, str):
        formats = ["text", "hex"]
        pretty = _pretty(body)
    if pretty is not None:
        formats = ["json", *formats]
    chosen = wanted if wanted in formats else formats[0]
    if chosen == "hex":
        return Body(chosen, formats, _hex_dump(raw[:SHOWN_BYTES]), len(raw), len(raw) > SHOWN_BYTES)
    assert isinstance(body, str)
    is_truncated = len(body) > SHOWN_CHARACTERS
    text = pretty if chosen == "json" and pretty is not None else body[:SHOWN_CHARACTERS]
    return Body(chosen, formats, text, len(raw), is_truncated)


def _pretty(text: str) -> Markup | None:
    if len(text) > SHOWN_CHARACTERS or text.lstrip()[:1] not in ("{", "["):
        return None
    try:
        value = json.loads(text, **_JSON_OPTIONS)
        return Markup("".join(_lines(value, 0)))
    except (ValueError, RecursionError):
        return None


def _lines(value: Any, depth: int) -> list[str]:
    """Return the markup of a JSON value. Objects are tuples of pairs, so duplicate members are preserved."""
    if depth > DEPTH_MAX:
        raise ValueError("the JSON is nested too deeply")
    if isinstance(value, _Number):
        return [f"<i>{escape(value)}</i>"]
    if isinstance(value, str):
        return [f"<q>{_quoted(value)}</q>"]
    if not isinstance(value, tuple | list):
        return [f"<i>{json.dumps(value)}</i>"]
    opening, closing = "{}" if isinstance(value, tuple) else "[]"
    if not value:
        return [opening, closing]
    pieces = [opening]
    inner = "\n" + "  " * (depth + 1)
    for number, each in enumerate(value):
        pieces.append(f",{inner}" if number else inner)
        if isinstance(value, tuple):
            pieces.append(f"<b>{_quoted(each[0])}</b>: ")
            each = each[1]
        pieces += _lines(each, depth + 1)
        if len(pieces) > PIECES_MAX:
            raise ValueError("the JSON has too many elements")
    return [*pieces, "\n" + "  " * depth, closing]


def _quoted(text: str) -> str:
    return str(escape(visible(json.dumps(text, ensure_ascii=False))))


def _hex_dump(data: bytes) -> str:
    lines = []
    for at in range(0, len(data), 16):
        part = data[at : at + 16]
        shown = "".join(chr(byte) if 32 <= byte < 127 else "·" for byte in part)
        lines.append(f"{at:06x}  {part.hex(' '):<47}  {shown}")
    return "\n".join(lines)
