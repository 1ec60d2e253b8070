"""Extracts code blocks from the manual's Markdown pages."""

import re
import textwrap
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]

_HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]*)"
    r"|^(?P<indent> *)```(?P<language>[^\n]*)\n(?P<fenced>.*?)^(?P=indent)```"
    r"|(?<=\n\n)(?P<indented>(?: {4}(?! *```)[^\n]*\n)+)",
    re.MULTILINE | re.DOTALL,
)


class Block(NamedTuple):
    heading: str
    language: str
    text: str


def code_blocks(markdown: str) -> list[Block]:
    """Return the fenced and indented code blocks, each with the nearest heading above it."""
    heading, blocks = "", []
    for match in _HEADING_OR_BLOCK.finditer(markdown):
        if match["heading"] is not None:
            heading = match["heading"]
        else:
            text = textwrap.dedent(match["fenced"] or match["indented"] or "")
            blocks.append(Block(heading, match["language"] or "", text))
    return blocks
