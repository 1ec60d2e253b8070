"""Installs the project into fresh environments, without a network."""

import asyncio
import subprocess
import sys
import venv
import zlib
from collections.abc import Iterable, Iterator
from importlib.metadata import Distribution, distribution, distributions
from pathlib import Path

from packaging.requirements import Requirement

from deploy import release
from tests.processes.nodes import Cluster

ROOT = Path(__file__).parents[2]
LINKED_FOLDERS = release.PYTHON_FOLDERS[1:]
NEW_FILES = ("api/new/__init__.py", "storage/log/new/deeper/module.py", "trimaran/new/__init__.py")
"""Subpackages that no configuration names, one of them without `__init__.py`."""


def copy_sources(target: Path) -> Path:
    """Copy the files that a build of the Python package reads."""
    return release.copy_sources(ROOT, release.PYTHON_SOURCES, target)


def add_files(folder: Path, names: Iterable[str]) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()


def files(folder: Path) -> dict[str, int]:
    """Digests by relative path of all files below `folder`, without links and bytecode."""
    found = (path for path in folder.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {str(path.relative_to(folder)): zlib.crc32(path.read_bytes()) for path in found}


def package_files(source: Path) -> dict[str, int]:
    """The files that belong in the installed package."""
    linked = {f"{top}/{name}": digest for top in LINKED_FOLDERS for name, digest in files(source / top).items()}
    return files(source / "trimaran") | linked


def assert_installed(environment: Path, expected: dict[str, int]) -> None:
    """Check that the installed package has exactly these files, and that none of its folders is installed beside it."""
    assert files(packages(environment) / "trimaran") == expected
    assert not [name for name in LINKED_FOLDERS if (packages(environment) / name).exists()]


def install(source: Path | str, extra: str, environment: Path, *options: str) -> Path:
    """Have pip install `source` into a fresh environment; link its dependencies from the one that runs the tests."""
    venv.create(environment, symlinks=True)
    link(distribution("setuptools"), environment)
    pip = [
        sys.executable,
        "-m",
        "pip",
        "--quiet",
        "--disable-pip-version-check",
        "--python",
        environment / "bin/python",
    ]
    offline = ["--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir", "--no-compile"]
    subprocess.run([*pip, "install", *offline, *options, source], cwd=environment, check=True)
    (package,) = distributions(name="trimaran", path=[str(packages(environment))])
    for library in {library.name: library for library in needed(package, extra)}.values():
        link(library, environment)
    return environment


def needed(package: Distribution, extra: str = "") -> Iterator[Distribution]:
    """Yield the direct and transitive dependencies of a package."""
    for requirement in map(Requirement, package.requires or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
            library = distribution(requirement.name)
            yield library
            for wanted in requirement.extras or ("",):
                yield from needed(library, wanted)


def link(library: Distribution, environment: Path) -> None:
    for name in {file.parts[0] for file in library.files or ()} - {"..", "__pycache__"}:
        place = packages(environment) / name
        if not place.exists():
            place.symlink_to(str(library.locate_file(name)))


def packages(environment: Path) -> Path:
    return next(environment.glob("lib/python*/site-packages"))


async def call(environment: Path, *arguments: str) -> tuple[int | None, str]:
    """Run the `trimaran` command of an environment and return its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        environment / "bin/trimaran",
        *arguments,
        cwd=environment,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return process.returncode, output.decode()


def node(environment: Path, data: Path) -> Cluster:
    """Return a single-node cluster that runs from the environment. It is not started yet."""
    cluster = Cluster(data, count=1)
    argv = cluster.nodes["n1"].argv
    argv[: argv.index("serve")] = [str(environment / "bin/trimaran")]
    return cluster
