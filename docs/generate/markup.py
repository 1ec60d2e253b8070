"""Formats Markdown that renders the same on the site and in a repository browser."""

import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Sequence

_PAGE = re.compile(r"`?\bdocs/([\w/-]+\.md)(#[\w-]+)?`?")
Row = tuple[str, ...]
_COMMON_MIN = 10
_DURATIONS = (("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1000))
_SIZES = (("TiB", 2**40), ("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10))


def inline(text: str) -> str:
    """Convert text from the code to one line of Markdown. Flags become code, and paths of pages become links."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    for index in range(0, len(parts), 2):
        escaped = re.sub(r"([*\[\]])", r"\\\1", parts[index]).replace("<", "&lt;")
        parts[index] = re.sub(r"(?<![\w-])--[a-z][a-z0-9-]*", r"`\g<0>`", escaped)
    return _PAGE.sub(lambda found: f"[{found[1]}](../{found[1]}{found[2] or ''})", "".join(parts))


def prose(text: str) -> str:
    """Return a paragraph that is already Markdown, wrapped to the width of the other pages."""
    return textwrap.fill(" ".join(text.split()), 120, break_long_words=False, break_on_hyphens=False)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table without its empty columns, or an empty string if there are no rows."""
    body = list(rows)
    used = [column for column in range(len(header)) if any(row[column] for row in body)]
    lines = [
        "| " + " | ".join(row[column].replace("|", "\\|") for column in used) + " |"
        for row in (header, ["---"] * len(header), *body)
    ]
    return "\n".join(lines) if body else ""


def common_rows(rows: Iterable[Row]) -> list[Row]:
    """Return the rows that occur so often that a page states them once. Each name has at most one."""
    found = dict[str, Row]()
    for row, count in Counter(rows).most_common():
        if count >= _COMMON_MIN:
            found.setdefault(row[0], row)
    return sorted(found.values())


def fenced(text: str, language: str = "") -> str:
    """Return a code block."""
    return f"```{language}\n{text}\n```"


def codes(values: Iterable[object]) -> str:
    """Return a comma-separated list of code spans."""
    return ", ".join(f"`{value}`" for value in values)


def anchor(heading: str) -> str:
    """Return the fragment that links to a heading."""
    return "#" + re.sub(r"[^\w -]", "", heading).strip().lower().replace(" ", "-")


def duration(milliseconds: int) -> str:
    """Format a duration in the largest unit that divides it."""
    for unit, length in _DURATIONS:
        count, rest = divmod(milliseconds, length)
        if count and not rest:
            return f"{count:,} {unit}{'s' if count > 1 else ''}"
    return f"{milliseconds:,} ms"


def size(count: int) -> str:
    """Format a number of bytes in the largest unit that divides it."""
    for unit, length in _SIZES:
        if count and count % length == 0:
            return f"{count // length:,} {unit}"
    return f"{count:,} byte{'s' if count != 1 else ''}"


def quantity(name: str, value: int) -> str:
    """Format a number in the unit that its name implies."""
    words = name.lower().split("_")
    if value >= 2**53 - 1:
        return "2⁵³" if value == 2**53 else "2⁵³ − 1"
    if value and "ms" in words:
        return duration(value)
    return size(value) if value and "bytes" in words else f"{value:,}"


def bounds(name: str, lowest: int | None, highest: int | None) -> str:
    """Format a range, either end of which may be open."""
    if lowest is None:
        return "" if highest is None else f"at most {quantity(name, highest)}"
    if highest is None:
        return f"at least {quantity(name, lowest)}" if lowest else ""
    return f"{quantity(name, lowest)} to {quantity(name, highest)}"
