"""Forms as browsers send them."""

from __future__ import annotations

from urllib.parse import parse_qsl

from aiohttp import web

from trimaran.api.http.decoder import DECODER, INLINE_BYTES
from trimaran.api.http.problem import invalid
from trimaran.api.http.request import read_bytes
from trimaran.storage.limits import OPERATION_BYTES_MAX

FIELDS_MAX = 100
"""Fields of a form: the largest, of a queue's settings, has some sixty."""
STRANGERS_BYTES_MAX = 16 * 1024
"""Bytes of a form from somebody whom nobody knows yet: a key, its secret, and where to go then."""


async def read_form(request: web.Request, *, is_known: bool) -> dict[str, str]:
    """The fields of the form that a request brings. Raises `Problem` and `ClusterError`."""
    data = await read_bytes(request, OPERATION_BYTES_MAX if is_known else STRANGERS_BYTES_MAX)
    if len(data) <= INLINE_BYTES // 4:  # each escaped character takes a microsecond
        return fields_of(data)
    return await request.app[DECODER].read(request, dict[str, str], fields_of, data)


def fields_of(data: bytes) -> dict[str, str]:
    """The fields of a form by their names. Raises `Problem`."""
    try:
        return dict(parse_qsl(data.decode(errors="replace"), keep_blank_values=True, max_num_fields=FIELDS_MAX))
    except ValueError:
        raise invalid("$", "this form has too many fields", "Send one of the console's pages.", FIELDS_MAX) from None


def read_number(form: dict[str, str], name: str) -> int:
    """A field that holds a number. Raises `Problem`."""
    text = form.get(name, "")
    if not (text.isdecimal() and len(text) < 16):
        raise invalid(name, "a number is needed", "Go back, reload the page, and send its form again.")
    return int(text)
