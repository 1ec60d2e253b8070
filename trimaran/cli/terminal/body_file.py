"""Reads a file that has a message body on each line."""

from __future__ import annotations

import codecs
import io
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from trimaran.api.input.text import decode_text, is_utf8
from trimaran.cli.terminal.files import file_name, read_file
from trimaran.cli.terminal.output import UsageError, print_stderr


class Line(NamedTuple):
    """A body, and its line number as an editor shows it."""

    number: int
    body: bytes


class BodyFile:
    """The bodies from `first_line` on. The input is read to its end at once, so that even a pipe can be checked."""

    def __init__(self, file: Path, encoding: str, first_line: int) -> None:
        """Read and decode the file, and warn about probable mistakes. Raises `UsageError`."""
        self.name = file_name(file)
        self.first_line = first_line
        self._is_binary = encoding == "binary"
        self._data = read_file(file)
        if not self._is_binary:
            self._decode(encoding)
            if self._is_one_document():
                print_stderr(
                    f"warning: {self.name} is one JSON document, but each of its lines becomes a message. "
                    "For a message per element of an array, convert it with: jq -c '.[]'"
                )
            elif file.suffix.lower() in (".jsonl", ".ndjson") and (number := self._first_line_without_json()):
                print_stderr(f"warning: line {number} of {self.name} is not JSON, and is sent as it is")

    def __iter__(self) -> Iterator[Line]:
        for number, line in enumerate(io.BytesIO(self._data), 1):
            if number < self.first_line:
                continue
            if self._is_binary:
                yield Line(number, line.removesuffix(b"\n").removesuffix(b"\r"))
            elif (body := line.rstrip(b"\r\n").removeprefix(codecs.BOM_UTF8)).decode().strip():
                yield Line(number, body)

    def _decode(self, encoding: str) -> None:
        """Convert the data to UTF-8 with LF or CRLF."""
        try:
            data = decode_text(self._data, encoding or "utf-8").encode()
        except ValueError as error:
            remedy = "Save it as UTF-8, or add --encoding cp1252 (or utf-16-le, or another), or --encoding binary"
            raise UsageError(f"{self.name}: {error}. Nothing was sent. {remedy}") from None
        # The file was converted from a code page. Warn if that looks like a mistake.
        if encoding and b"\0" not in self._data and not self._data.endswith(data):
            lines = enumerate(io.BytesIO(self._data), 1)
            if number := next((number for number, line in lines if not line.isascii() and is_utf8(line)), 0):
                print_stderr(f"warning: line {number} of {self.name} looks like UTF-8, but is read as {encoding}")
        self._data = data if b"\n" in data else data.replace(b"\r", b"\n")

    def _is_one_document(self) -> bool:
        try:
            return b"\n" in bytes(msgspec.json.decode(self._data, type=msgspec.Raw)).strip()
        except (msgspec.DecodeError, RecursionError):
            return False

    def _first_line_without_json(self) -> int | None:
        decode = msgspec.json.Decoder(msgspec.Raw).decode
        for line in self:
            try:
                decode(line.body)
            except (msgspec.DecodeError, RecursionError):
                return line.number
        return None
