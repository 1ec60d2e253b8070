"""Decoding text files and request bodies: any Unicode encoding, a byte order mark, and any line ending."""

from __future__ import annotations

import codecs
import json

BYTE_ORDER_MARK = "\ufeff"


def decode_text(data: bytes, encoding: str = "") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, or else `encoding`, without the byte order mark. Raises `ValueError`.

    A legacy code page is never guessed: the same bytes are different letters in each of them.
    """
    try:
        name = codecs.lookup(encoding or json.detect_encoding(data)).name
        return data.decode(name).removeprefix(BYTE_ORDER_MARK)
    except LookupError:
        raise ValueError(f"{encoding!r} is not a known text encoding") from None
    except UnicodeDecodeError as error:
        line = len(split_lines(error.object[: error.start].decode(error.encoding, "replace") + "."))
        shown = name.removesuffix("-sig").upper()
        raise ValueError(f"line {line} is not valid {shown} (byte 0x{error.object[error.start]:02x})") from None


def as_utf8(data: bytes) -> bytes:
    """Return text in UTF-8 without a byte order mark. Data that already looks like that is not checked.

    Raises `ValueError`.
    """
    return data if json.detect_encoding(data) == "utf-8" else decode_text(data).encode()


def split_lines(text: str) -> list[str]:
    """Split text at LF or CRLF, or at CR if it has no LF. Unicode's other separators may be data, and are kept."""
    return [line.rstrip("\r") for line in text.split("\n" if "\n" in text else "\r")]


def nonblank_lines(text: str) -> list[str]:
    """Return the lines that are not blank. In files that were concatenated, any line may have a byte order mark."""
    lines = (line.removeprefix(BYTE_ORDER_MARK) for line in split_lines(text))
    return [line for line in lines if line.strip()]
