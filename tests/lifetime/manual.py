"""The commands and numbered steps of the operators' pages, and the record of which ones the lifetime run performs."""

import re
from functools import cache
from typing import NamedTuple

from tests.manual.pages import ROOT, code_blocks

_PATTERNS = (
    "operate/*.md",
    "troubleshooting/runbooks.md",
    "reference/compatibility.md",
    *(f"reference/{part}-details.md" for part in ("deployment", "administration", "maintenance")),
)
PAGES = {path.name: path for pattern in _PATTERNS for path in (ROOT / "docs").glob(pattern)}
_FENCED = re.compile(r"^( *)```.*?^\1```", re.MULTILINE | re.DOTALL)


class Commands(NamedTuple):
    """A shell block."""

    page: str
    heading: str
    text: str


class Steps(NamedTuple):
    """The numbered steps under a heading."""

    page: str
    heading: str
    total: int


PERFORMED: set[Commands | Steps] = set()


@cache
def instructions(page: str) -> list[Commands | Steps]:
    """Return the shell blocks and the numbered steps of a page."""
    text = PAGES[page].read_text()
    found = [Commands(page, block.heading, block.text) for block in code_blocks(text) if block.language == "sh"]
    _, *sections = re.split(r"^#+ (.*)$", _FENCED.sub("", text), flags=re.MULTILINE)
    for heading, body in zip(sections[::2], sections[1::2], strict=True):
        if total := len(re.findall(r"^\d+\. ", body, re.MULTILINE)):
            found.append(Steps(page, heading, total))
    return found


def commands(page: str, heading: str, containing: str = "", without: str | None = None) -> str:
    """Return the only shell block under a heading that has the text `containing` and lacks the text `without`."""
    found = [
        each
        for each in instructions(page)
        if isinstance(each, Commands) and each.heading == heading and containing in each.text
        if without is None or without not in each.text
    ]
    assert len(found) == 1, (
        f"{page} has {len(found)} blocks with {containing!r} under {heading!r}: update its procedure"
    )
    PERFORMED.add(found[0])
    return found[0].text


def follows(page: str, heading: str, *, steps: int) -> None:
    """Record that a procedure follows the numbered steps under a heading."""
    expected = Steps(page, heading, steps)
    assert expected in instructions(page), f"{page} no longer has {steps} steps under {heading!r}: update its procedure"
    PERFORMED.add(expected)


def substitute(text: str, replacements: dict[str, str]) -> str:
    """Replace the manual's example values in one pass, the longest first."""
    if not replacements:
        return text
    pattern = "|".join(map(re.escape, sorted(replacements, key=len, reverse=True)))
    return re.sub(pattern, lambda match: replacements[match[0]], text)
