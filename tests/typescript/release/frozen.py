"""The frozen TypeScript clients. An archive holds the installed package and the compiled story, and never changes."""

import json
import tarfile
from pathlib import Path

from tests.clients import npm
from tests.typescript.package import INSTALLED, TOOLS, run

HERE = Path(__file__).parent
VERSIONS = sorted(path.name.removesuffix(".tar.xz") for path in HERE.glob("*.tar.xz"))


def path_of(version: str) -> Path:
    return HERE / f"{version}.tar.xz"


def unpack(version: str, project: Path) -> Path:
    with tarfile.open(path_of(version)) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11 has filters from 3.11.4 on.
        archive.extractall(project)
    (project / "package.json").write_text(json.dumps({"type": "module"}))
    return project


def surfaces(*projects: Path) -> list[dict]:
    """Return the public surface of the client that each project has installed."""
    npm.need()
    return json.loads(run(HERE, "node", "surface.cjs", TOOLS, *((each / INSTALLED).resolve() for each in projects)))
