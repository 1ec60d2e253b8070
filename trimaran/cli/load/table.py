"""Reads CSV as spreadsheets save it: finds the delimiter and the header, and names each record's cells."""

import csv
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from trimaran.api.input.text import BYTE_ORDER_MARK
from trimaran.cli.load.exported_table import is_reason_column, unprotected
from trimaran.cli.load.source import BadInput, Source
from trimaran.storage.base.wording import counted
from trimaran.storage.limits import OPERATION_BYTES_MAX

DELIMITERS = ",;\t"
SAMPLE_RECORDS = 100
"""How many records decide the delimiter."""
_DECLARATION = re.compile(r'"?sep=(.)"?[,;\t]*\n?', re.IGNORECASE)
_EMPTY_ROW = re.compile(r'(?:[,;\s]|"")*')
_TITLE = "If line {} is a title, name the header's line with --header-line"
_VALUE_FORMS = (
    r"\W*\d[\W\d]*",  # a number or a date
    r"\d{4}-\d\d-\d\d[t ]\d\d:\d\d.*",  # a time
    r"\{?[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}\}?",  # a UUID
    r"[^@]+@(?:[\w-]+\.)+[^\W\d]{2,}>?",  # an e-mail address
    r"(?:[a-z][a-z\d+.-]*://|www\.)\S+",  # a URL
    r'\[?\{".*|<[!a-z].*>',  # JSON or HTML
)
_VALUE = re.compile("|".join(_VALUE_FORMS), re.IGNORECASE)
"""A cell that is more likely a value than a column's name. Each form takes linear time."""


def read_table(source: Source, delimiter: str, given_header_line: int | None) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the line on which each record begins, and its cells by column name. Raises `BadInput`."""
    records = _all_records(source, delimiter, given_header_line or 1)
    header_line, header = next(records, (0, []))
    is_exported = any(map(is_reason_column, header))
    names = [(unprotected(name) if is_exported else name).strip() for name in header]
    title = _TITLE.format(header_line)
    if not (given_header_line or is_exported) and (value := next(filter(_VALUE.fullmatch, names), None)):
        remedy = f"If that line is the header, add --header-line {header_line}. {title}. If it is data, add a header"
        raise BadInput(f"line {header_line} has {value[:40]!r}, which does not look like a column's name", remedy)
    if repeated := [name for name, count in Counter(names).items() if name and count > 1]:
        raise BadInput(f"line {header_line} names two columns {repeated[0]!r}", f"Rename one of them. {title}")
    needed = max((position for position, name in enumerate(names, 1) if name), default=0)
    widths = range(0)
    for number, cells in records:
        # Every record may end in a delimiter that the header lacks. In only some, it means that cells have shifted.
        if not widths:
            is_padded = len(cells) > len(names) and not "".join(cells[len(names) :]).strip()
            widths = range(len(cells), len(cells) + 1) if is_padded else range(needed, len(names) + 1)
            model = f"line {number}" if is_padded else f"the header in line {header_line}"
            # pandas and R write their index into a first column without a name.
            has_index = not names[0] and bool(is_exported or cells[0].strip())
            kept = {at: name for at, name in enumerate(names) if name or (at == 0 and has_index)}
            sent = {at: name for at, name in kept.items() if not is_reason_column(name)}
        if len(cells) not in widths:
            cause = f"line {number} has {counted(len(cells), 'cell')}, but {model} has {widths[-1]}"
            raise BadInput(cause, f"Give each row a cell for each column, and quote cells with a delimiter. {title}")
        if cells[-1] == header[-1] and [cells[0].removeprefix(BYTE_ORDER_MARK), *cells[1:]] == header:
            raise BadInput(f"line {number} repeats the header", "Delete that line")
        if len(cells) > len(kept):
            for position, cell in enumerate(cells):
                if cell.strip() and position not in kept:
                    cause = f"column {position + 1} has a value in line {number}, but no name in line {header_line}"
                    raise BadInput(cause, f"Name the column. {title}")
        yield number, {name: unprotected(cells[at]) if is_exported else cells[at] for at, name in sent.items()}


def _all_records(source: Source, delimiter: str, first_line: int) -> Iterator[tuple[int, list[str]]]:
    """Find out how the file was saved, and return its records from `first_line` on."""
    csv.field_size_limit(OPERATION_BYTES_MAX)
    skipped = 0
    for line in source.lines(any_line_end=True):
        if declared := _DECLARATION.fullmatch(line):
            delimiter = delimiter or declared[1]
        elif skipped + 1 >= first_line and not _EMPTY_ROW.fullmatch(line):
            break
        skipped += 1
    delimiter = delimiter or _find_delimiter(source, skipped)
    if delimiter == "\t" and _has_no_quoting(source, skipped):
        return _records(source, skipped, delimiter, is_quoted=False)
    return _records(source, skipped, delimiter, is_spaced=_is_spaced(_sample(source, skipped, delimiter)))


def _has_no_quoting(source: Source, skipped: int) -> bool:
    """Whether quotes are ordinary characters, as in the tab-separated files of Google Sheets and of many programs.

    Each line is then a whole row, and reading its quotes as CSV would fail, or would join lines.
    """
    lines = islice(source.lines(any_line_end=True), skipped, None)
    widths = {line.count("\t") for line in lines if line.strip()}
    if len(widths) != 1 or widths == {0}:
        return False
    try:
        return any("\n" in cell for _, cells in _records(source, skipped, "\t") for cell in cells)
    except BadInput:
        return True


def _records(
    source: Source, skipped: int, delimiter: str, *, is_spaced: bool = False, is_quoted: bool = True
) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line and the cells of each record that is not empty."""
    lines = islice(source.lines(any_line_end=True), skipped, None)
    quotechar = '"' if is_quoted else None
    reader = csv.reader(lines, delimiter=delimiter, quotechar=quotechar, skipinitialspace=is_spaced, strict=True)
    number = skipped + 1
    try:
        for cells in reader:
            if any(map(str.strip, cells)):
                yield number, cells
            number = skipped + reader.line_num + 1
    except csv.Error:
        cause = f"the row in line {number} has a quote that is not closed at the end of its cell"
        raise BadInput(cause, 'Close the quote, and write a quote inside a quoted cell as ""') from None


def _find_delimiter(source: Source, skipped: int) -> str:
    """Return the delimiter that splits the header. If several do, it must also fit the first records."""
    widths = {each: list(map(len, _sample(source, skipped, each))) for each in DELIMITERS + "|"}
    splitting = [each for each in DELIMITERS if widths[each] and widths[each][0] > 1]
    if len(splitting) == 1:
        return splitting[0]
    if splitting:
        longest = max(len(widths[each]) for each in splitting)
        fitting = [each for each in splitting if widths[each] == [widths[each][0]] * longest]
        if len(fitting) == 1:
            return fitting[0]
        cause = f"the columns of line {skipped + 1} may be separated by {' or '.join(map(repr, splitting))}"
        raise BadInput(cause, f"Choose one with --delimiter. {_TITLE.format(skipped + 1)}")
    if widths["|"] and min(widths["|"]) > 1:
        raise BadInput(f"line {skipped + 1} has no comma, semicolon or tab", "Add --delimiter '|'")
    if used := [each for each in DELIMITERS if max(widths[each], default=0) > 1]:
        unused = next((each for each in DELIMITERS if each not in used), "|")
        cause = f"line {skipped + 1} has one cell, but later lines are divided by {used[0]!r}"
        raise BadInput(cause, f"{_TITLE.format(skipped + 1)}. For a single column, add --delimiter {unused!r}")
    return DELIMITERS[0]


def _is_spaced(sample: list[list[str]]) -> bool:
    """Whether a space belongs to the delimiter, as in `a, b`. Every row must show that, not only the header."""
    return all(len(cells) > 1 and not cells[0].startswith(" ") and cells[1].startswith(" ") for cells in sample)


def _sample(source: Source, skipped: int, delimiter: str) -> list[list[str]]:
    """Return the first records, as far as they can be read with this delimiter. Each cell is cut to one character."""
    sample: list[list[str]] = []
    with suppress(BadInput):
        for _, cells in islice(_records(source, skipped, delimiter), SAMPLE_RECORDS):
            sample.append([cell[:1] for cell in cells])
    return sample
