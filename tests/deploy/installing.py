"""Builds the project and installs it into fresh environments, without a network."""

import asyncio
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterator
from importlib.metadata import Distribution, distribution, distributions
from pathlib import Path

from packaging.requirements import Requirement

from tests.processes.nodes import Cluster

ROOT = Path(__file__).parents[2]
FILES = ("pyproject.toml", "MANIFEST.in", "README.md", "LICENSE", "requirements-build.lock", "requirements-node.lock")
FOLDERS = ("trimaran", "api", "cluster", "storage")


def copy_sources(target: Path) -> Path:
    """Copy the files that a build reads, uncommitted changes included. Links stay links."""
    for name in FOLDERS:
        shutil.copytree(ROOT / name, target / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__", ".*"))
    for name in FILES:
        shutil.copy(ROOT / name, target)
    return target


def build(kind: str, source: Path) -> Path:
    """Build a "wheel" or an "sdist"; return its file."""
    program = f"from setuptools.build_meta import build_{kind}; build_{kind}('dist')"
    subprocess.run([sys.executable, "-c", program], cwd=source, check=True)
    (built,) = (source / "dist").iterdir()
    return built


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
