"""Decoding text files and request bodies: any Unicode encoding, a byte order mark, and any line ending."""

from __future__ import annotations

import codecs
import json
import re

BYTE_ORDER_MARK = "\ufeff"
_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_WIDE_ENCODINGS = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be")
_SAMPLE_BYTES = 64 * 1024
_ALPHABETIC = re.compile(r"(?![\u0100-\u02ff]+\Z)[\t-\u06ff]+")
"""Latin, Greek, Cyrillic, Hebrew or Arabic. Its high bytes in UTF-16 are control codes that UTF-8 text does not have,
except for 1 and 2 as field separators.
"""
_NARROW_LINE = re.compile(rb"[\r\n]*[\t -\xff]{2,}\r?\n")
_COINCIDENCE_BYTES_MAX = 16
"""Among many Chinese lines in UTF-16, some begin with this many bytes that are also a line in UTF-8."""


def decode_text(data: bytes, encoding: str = "") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, or else `encoding`, without the byte order mark. Raises `ValueError`.

    A byte order mark overrides `encoding`. A legacy code page is never guessed: the same bytes are different letters in
    each of them.
    """
    try:
        name = codecs.lookup(encoding or _detect_encoding(data)).name
        if data.startswith(_MARKS):
            name = json.detect_encoding(data)
        text = data.decode(name).removeprefix(BYTE_ORDER_MARK)
    except LookupError:
        raise ValueError(f"{encoding!r} is not a known text encoding") from None
    except UnicodeDecodeError as error:
        line = _line_after(error.object[: error.start].decode(error.encoding, "replace"))
        shown = name.removesuffix("-sig").upper()
        raise ValueError(f"line {line} is not valid {shown} (byte 0x{error.object[error.start]:02x})") from None
    if (position := text.find("\0")) >= 0:
        raise ValueError(f"line {_line_after(text[:position])} has a NUL byte, as in UTF-16 or binary data")
    if name.startswith("utf-16") and not (encoding and codecs.lookup(encoding).name.startswith("utf-16")):
        _refuse_utf8_lines(text, data, name)
    return text


def _line_after(text: str) -> int:
    return (text.count("\n") or text.count("\r")) + 1


def _detect_encoding(data: bytes) -> str:
    """Choose the Unicode encoding of data without a byte order mark, by the form of its line ends and spaces."""
    sample = data[:_SAMPLE_BYTES]
    if _utf8_line(sample.partition(b"\0")[0][:-1]):  # the last byte may be half of a character
        return "utf-8"
    texts = {name: sample.decode(name, "replace") for name in _WIDE_ENCODINGS}
    scores = {name: sum(map(text.count, "\r\n ")) for name, text in texts.items() if "\0" not in text}
    if any(scores.values()):
        return max(scores, key=scores.__getitem__)
    alphabetic = (name for name in scores if _ALPHABETIC.fullmatch(texts[name]))
    return next(alphabetic, json.detect_encoding(data))


def _utf8_line(data: bytes) -> bytes:
    """Return the complete line of UTF-8 text with which `data` begins, if any."""
    found = _NARROW_LINE.match(data)
    return found[0] if found and is_utf8(found[0]) else b""


def _refuse_utf8_lines(text: str, data: bytes, name: str) -> None:
    """Raise `ValueError` if UTF-8 was appended to UTF-16. It decodes without an error, mostly as Chinese characters."""
    if name == "utf-16":
        name = "utf-16-be" if data.startswith(codecs.BOM_UTF16_BE) else "utf-16-le"
    lines = split_lines(text)
    for number, line in enumerate(lines, 1):
        found = b"" if line.isascii() else _utf8_line(line.encode(name))
        ends_file = number == len(lines) and data.endswith(b"\n")
        if found and (ends_file or found.endswith(b"\r\n") or len(found) > _COINCIDENCE_BYTES_MAX):
            raise ValueError(f"line {number} looks like UTF-8, but other lines are in UTF-16")


def is_utf8(data: bytes | bytearray) -> bool:
    """Whether `data` is valid UTF-8."""
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def as_utf8(data: bytes) -> bytes:
    """Return JSON in UTF-8 without a byte order mark. Data that already looks like that is not checked.

    Raises `ValueError`.
    """
    encoding = json.detect_encoding(data)
    return data if encoding == "utf-8" else decode_text(data, encoding).encode()


def split_lines(text: str) -> list[str]:
    """Split text at LF or CRLF, or at CR if it has no LF. Unicode's other separators may be data, and are kept."""
    return [line.rstrip("\r") for line in text.split("\n" if "\n" in text else "\r")]


def nonblank_lines(text: str) -> list[str]:
    """Return the lines that are not blank. In files that were concatenated, any line may have a byte order mark."""
    lines = (line.removeprefix(BYTE_ORDER_MARK) for line in split_lines(text))
    return [line for line in lines if line.strip()]
