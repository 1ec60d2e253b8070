"""The last release's TypeScript client. Its archive holds the installed package and the compiled story."""

import json
import tarfile
from pathlib import Path

from tests.clients import npm
from tests.typescript.package import INSTALLED, TOOLS, run

HERE = Path(__file__).parent
[ARCHIVE] = HERE.glob("*.tar.xz")


def unpack(project: Path) -> Path:
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(project)
    (project / "package.json").write_text(json.dumps({"type": "module"}))
    return project


def surfaces(*projects: Path) -> list[dict]:
    """Return the public surface of the client that each project has installed."""
    npm.need()
    found = json.loads(run(HERE, "node", "surface.cjs", TOOLS, *((each / INSTALLED).resolve() for each in projects)))
    # Python classes and HTTP schemas have some of the same names.
    return [{f"TypeScript {name}": aspects for name, aspects in surface.items()} for surface in found]
