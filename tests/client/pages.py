"""Helpers for running the Python samples in the documentation."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import ModuleType

import pytest

DOCS = Path(__file__).parents[2] / "docs"
NODES = "http://127.0.0.1:7700,http://127.0.0.1:7701"


def read_page(page: str) -> str:
    """Return the text of the one page under docs/ whose path ends with `page`."""
    (path,) = DOCS.rglob(page)
    return path.read_text()


def open_shop(page: str, url: str, monkeypatch: pytest.MonkeyPatch) -> tuple[ModuleType, str]:
    """Import a page's first sample as the module `shop`. Returns the module, and the source of the other samples."""
    text = read_page(page)
    assert NODES in text
    module, *others = re.findall(r"```python\n(.*?)```", text.replace(NODES, url), re.DOTALL)
    shop = ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", shop)
    exec(module, vars(shop))
    return shop, "\n".join(others)


def programs(page: str) -> str:
    """Return all Python samples of a page as one program."""
    return "\n".join(re.findall(r"```python\n(.*?)```", read_page(page), re.DOTALL))
