"""The table of generated pages."""

from collections.abc import Callable
from pathlib import Path

from docs.generate import cli, configuration, errors, http_api, limits, metrics, problems, python_api, queue_settings

DIRECTORY = Path(__file__).parents[1] / "reference"
PAGES: dict[str, Callable[[], list[str]]] = {
    "configuration.md": configuration.blocks,
    "cli.md": cli.blocks,
    "http-api.md": http_api.blocks,
    "python-api.md": python_api.blocks,
    "queue-settings.md": queue_settings.blocks,
    "errors.md": errors.blocks,
    "problems.md": problems.blocks,
    "limits.md": limits.blocks,
    "metrics.md": metrics.blocks,
}
"""Each page's file name, and the function that returns its Markdown blocks."""
NOTICE = "<!-- Generated from the code by `make reference`. Do not edit. -->"


def render(name: str) -> str:
    """Return the text of a page."""
    return "\n\n".join(block for block in (*PAGES[name](), NOTICE) if block) + "\n"
