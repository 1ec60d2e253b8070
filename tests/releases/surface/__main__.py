"""Freeze today's documented names, in place of the last release's: python -m tests.releases.surface"""

import json
import lzma

from tests.releases.surface.names import HERE, documented, provided
from trimaran import __version__

if __name__ == "__main__":
    if (target := HERE / f"{__version__}.json.xz").exists():
        raise SystemExit(f"The names of release {__version__} are already frozen. Set the new `__version__` first.")
    surface = documented(provided())
    for previous in HERE.glob("*.json.xz"):
        previous.unlink()
    target.write_bytes(lzma.compress(json.dumps(surface, indent=1, sort_keys=True).encode()))
