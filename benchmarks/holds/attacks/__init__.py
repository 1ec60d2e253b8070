"""What one access key can do to hold up everybody else: a file for each attack, with `async def attack(node)`.

The first sentence of a file is what the attack is called in tables.
"""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Awaitable, Callable

from benchmarks.holds.watch import Watched

Attack = Callable[[Watched], Awaitable[None]]


def attacks() -> dict[str, Attack]:
    """All attacks by what they are called."""
    modules = [importlib.import_module(f"{__name__}.{found.name}") for found in pkgutil.iter_modules(__path__)]
    return {str(module.__doc__).partition("\n")[0].removesuffix("."): module.attack for module in modules}
