"""Builds the directory in which a release's tests run: its tests and its manual, today's fixtures, and no product."""

import ast
import shutil
import tomllib
from pathlib import Path

from tests.releases.checkout import REPOSITORY, Release, unpack

FROM_THE_RELEASE = ("tests", "docs", "examples", "benchmarks", "deploy", "README.md")
FROM_TODAY = (
    "pyproject.toml",
    "tests/conftest.py",
    "tests/forking",
    "tests/releases",
    "tests/tiers",
    # These find the installed programs.
    "clients",
    "examples/shipping/node_modules",
    "tests/clients/npm/node_modules",
    "tests/clients/npm/package-lock.json",
    "tests/programs.py",
    # These assemble nodes from private parts, and so follow every refactoring.
    "tests/api/conftest.py",
    "tests/api/fake_client.py",
    "tests/api/keys.py",
    "tests/api/wires.py",
    "tests/cluster/disk_cluster.py",
    "tests/cluster/memory_cluster.py",
    "tests/processes/nodes.py",
    "tests/push/conftest.py",
)
"""Fixtures that replace those of the release. They must keep the names that its tests import."""
ADAPTED = tomllib.loads(Path(__file__).with_name("fixtures.toml").read_text())


def build(release: Release, tree: Path) -> None:
    """Replace `tree`. It also gets today's helper modules that the release lacks, because the fixtures import them."""
    shutil.rmtree(tree, ignore_errors=True)
    unpack(release, FROM_THE_RELEASE, tree)
    for entry in ADAPTED.get(release.name, ()):
        path = tree / "tests" / entry["file"]
        path.write_text(adapt(path.read_text(), entry["old"], entry["new"]))
    for name in FROM_TODAY:
        _link(name, tree)
    for path in (REPOSITORY / "tests").glob("**/*.py"):
        name = path.relative_to(REPOSITORY)
        if not path.name.startswith(("test_", "conftest")) and not (tree / name).exists():
            _link(name, tree)


def adapt(source: str, old: str, new: str) -> str:
    """Replace a piece of a fixture. Refuses to change an assertion."""
    assert old in source, f"fixtures.toml: {old!r} is not in its file"
    adapted = source.replace(old, new)
    assert _assertions(adapted) == _assertions(source), f"fixtures.toml: {old!r} is part of an assertion"
    return adapted


def _assertions(source: str) -> list[str]:
    """Return the `assert` statements, and the items of `with` statements, such as `pytest.raises`."""
    return [ast.dump(node) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Assert | ast.withitem)]


def _link(name: str | Path, tree: Path) -> None:
    link = tree / name
    if link.is_dir():
        shutil.rmtree(link)
    link.unlink(missing_ok=True)
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(REPOSITORY / name)
