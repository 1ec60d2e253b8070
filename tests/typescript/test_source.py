"""The TypeScript client's linters, its imports, its generated types and its version."""

import json
import re
from graphlib import TopologicalSorter

import pytest

from tests.clients import npm
from tests.typescript import wire
from tests.typescript.package import lint
from trimaran import __version__

pytestmark = pytest.mark.extended


def test_client_passes_prettier_tsc_and_eslint() -> None:
    assert "All matched files use Prettier code style" in lint()


def test_wire_types_are_current() -> None:
    npm.need()
    assert wire.FILE.read_text() == wire.render(), "run `make typescript-types`"


def test_client_has_no_import_cycles_even_for_types() -> None:
    imported_file = re.compile(r'"\./([\w-]+)\.js"')
    graph = {path.stem: set(imported_file.findall(path.read_text())) for path in (npm.CLIENT / "src").rglob("*.ts")}
    assert "nodes" in graph["client"]
    TopologicalSorter(graph).prepare()  # raises `CycleError`, which names the cycle


def test_package_has_the_version_and_the_licence_of_the_project() -> None:
    assert json.loads((npm.CLIENT / "package.json").read_text())["version"] == __version__
    assert (npm.CLIENT / "LICENSE").read_text() == (npm.CLIENT.parents[1] / "LICENSE").read_text()
