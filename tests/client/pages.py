"""Pages of docs/ whose first program is a module, `shop`, and whose others use it."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import ModuleType

import pytest

DOCS = Path(__file__).parents[2] / "docs"
NODES = "http://127.0.0.1:7700,http://127.0.0.1:7701"


def open_shop(page: str, url: str, monkeypatch: pytest.MonkeyPatch) -> tuple[ModuleType, str]:
    """The module, imported, and the other programs."""
    text = (DOCS / page).read_text()
    assert NODES in text
    module, *others = re.findall(r"```python\n(.*?)```", text.replace(NODES, url), re.DOTALL)
    shop = ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", shop)
    exec(module, vars(shop))
    return shop, "\n".join(others)


def programs(page: str) -> str:
    """All programs of a page, as one."""
    return "\n".join(re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL))
