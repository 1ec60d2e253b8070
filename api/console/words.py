"""Numbers, times and texts as the console's pages show them."""

from __future__ import annotations

import hashlib
import json
import re
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path

from markupsafe import Markup

from trimaran.storage.settings import QueueSettings

_UNITS = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s"))
_ODD = re.compile(r"[^\x20-\x7e\t\n]")


def visible(value: object) -> object:
    """Show characters that nobody sees, or that turn the direction of text, as what they are."""
    if type(value) is not str or value.isprintable():  # not Markup, which is ours
        return value
    return _ODD.sub(lambda odd: _told(odd[0]), value)


@lru_cache(maxsize=1024)
def _told(character: str) -> str:
    return character if character.isprintable() else character.encode("unicode_escape").decode()


def span(milliseconds: float) -> str:
    """A duration by its two largest units: 3 d 4 h, 12 min, 40 s."""
    left, told = abs(round(milliseconds)), []
    if left < 1000:
        return f"{left} ms" if left else "0"
    for size, unit in _UNITS:
        count, left = divmod(left, size)
        if count:
            told.append(f"{count} {unit}")
        if count >= 10 or len(told) == 2:
            break
        if told and not count:
            break
    return " ".join(told)


def milliseconds(when: str | int) -> int:
    """A time of the API as milliseconds since 1970."""
    return when if isinstance(when, int) else round(datetime.fromisoformat(when).timestamp() * 1000)


def age(when: str | int) -> str:
    """For how long something has lasted, without a unit smaller than a second."""
    return span(max(1000, time.time() * 1000 - milliseconds(when)))


def ago(when: str | int) -> Markup:
    """A time as its distance from now; the time itself is told to whoever points at it."""
    at_ms = milliseconds(when)
    distance = at_ms - time.time() * 1000
    near = abs(distance) < 1000
    text = "just now" if near else f"in {span(distance)}" if distance > 0 else f"{span(distance)} ago"
    stamp = datetime.fromtimestamp(at_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S")
    return Markup('<time datetime="{}" title="{} UTC">{}</time>').format(stamp.replace(" ", "T") + "Z", stamp, text)


def clock(when: str | int) -> str:
    """A time of day, with its date unless it is today; always UTC."""
    at = datetime.fromtimestamp(milliseconds(when) / 1000, UTC)
    return at.strftime("%H:%M:%S" if at.date() == datetime.now(UTC).date() else "%Y-%m-%d %H:%M:%S")


def number(value: int) -> str:
    """A number with its thousands apart."""
    return f"{value:,}"


def amount(value: float) -> str:
    """A rate or a count, as short as an axis needs it: 0.25, 4.5, 1,200, 60k, 2.5M."""
    if value >= 999_500:
        return f"{round(value / 1e6, 1):g}M"
    if value >= 10_000:
        return f"{value / 1000:.3g}k"
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def size(count: int) -> str:
    """Bytes in the largest unit that leaves a whole number."""
    amount, unit = float(count), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if amount < 1024:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.0f} {unit}" if unit == "B" or amount >= 10 else f"{amount:.1f} {unit}"


def sentence(text: str) -> str:
    """A sentence with its capital and its full stop."""
    return text if not text else f"{text[0].upper()}{text[1:]}{'' if text[-1] in '.!?' else '.'}"


def one_line(text: str) -> str:
    """The beginning of a text, as one line."""
    return " ".join(text[:400].split())[:160]


def json_text(value: object) -> str:
    """A value as JSON, its characters as they are."""
    return json.dumps(value, ensure_ascii=False)


def around(excerpt: str, text: str) -> tuple[str, str, str]:
    """An excerpt in three parts: before a text, the text, and after it."""
    found = re.search(re.escape(text), excerpt, re.IGNORECASE)
    return (excerpt, "", "") if found is None else (excerpt[: found.start()], found[0], excerpt[found.end() :])


def meanings() -> list[tuple[list[str], str]]:
    """The settings of a queue with what they mean: their description in the code is the only one there is."""
    told = " ".join((QueueSettings.__doc__ or "").split())
    fields = "|".join(QueueSettings.__struct_fields__)
    found = re.split(rf"(?:^|(?<=[.;]) )((?:(?:{fields}), )*(?:{fields})): ", told)[1:]
    pairs = zip(found[::2], found[1::2], strict=True)
    return [(names.split(", "), sentence(meaning.strip().rstrip(";.").replace("`", ""))) for names, meaning in pairs]


def version(place: Path) -> str:
    """A name for the console's style and script as they are: browsers keep them by it."""
    digest = hashlib.sha256(b"".join((place / name).read_bytes() for name in ("console.css", "console.js")))
    return digest.hexdigest()[:12]


_FILTERS = (span, age, ago, clock, number, size, one_line, json_text, amount, around)
FILTERS: dict[str, Callable[..., object]] = {each.__name__: each for each in _FILTERS}
"""Functions for templates, by name."""
