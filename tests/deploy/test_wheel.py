"""`pip install trimaran` gives what clients need, `trimaran[server]` a node; both live beside packages of any name."""

import asyncio
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterator
from importlib.metadata import Distribution, distribution, distributions
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.requirements import Requirement

from tests.client.pages import programs
from tests.processes.nodes import Cluster

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
PACKAGED = ("pyproject.toml", "README.md", "LICENSE", "trimaran", "api", "cluster", "storage")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    source = tmp_path_factory.mktemp("source")
    subprocess.run(["cp", "--recursive", "--no-dereference", *(ROOT / name for name in PACKAGED), source], check=True)
    build = "from setuptools.build_meta import build_wheel; build_wheel('.')"
    subprocess.run([sys.executable, "-c", build], cwd=source, check=True)
    return next(source.glob("*.whl"))


@pytest.fixture(scope="module")
def pip(tmp_path_factory: pytest.TempPathFactory) -> list[str | Path]:
    environment = tmp_path_factory.mktemp("pip")
    venv.create(environment, with_pip=True)
    return [environment / "bin/pip", "--quiet", "--disable-pip-version-check"]


@pytest.fixture(scope="module")
def client(pip: list[str | Path], wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(pip, wheel, "", tmp_path_factory.mktemp("client"))


@pytest.fixture(scope="module")
def server(pip: list[str | Path], wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(pip, wheel, "server", tmp_path_factory.mktemp("server"))


def install(pip: list[str | Path], wheel: Path, extra: str, environment: Path) -> Path:
    """Install the wheel into a fresh environment, and the libraries it asks for from those that run this test."""
    venv.create(environment)
    options = ("--python", environment / "bin/python", "install", "--no-deps", "--no-index")
    subprocess.run([*pip, *options, wheel], check=True)
    (package,) = distributions(name="trimaran", path=[str(packages(environment))])
    for library in {library.name: library for library in needed(package, extra)}.values():
        link(library, environment)
    return environment


def needed(package: Distribution, extra: str = "") -> Iterator[Distribution]:
    """What a package asks for, and what that asks for."""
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
    """Run the command of an environment; return its code, and all that it said."""
    process = await asyncio.create_subprocess_exec(
        environment / "bin/trimaran", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    said, _ = await process.communicate()
    return process.returncode, said.decode()


def test_one_package_is_installed_with_the_pages_of_the_console(wheel: Path) -> None:
    names = set(ZipFile(wheel).namelist())
    assert {name.partition("/")[0].partition("-")[0] for name in names} == {"trimaran"}
    files = [path for path in (ROOT / "api/console").iterdir() if path.suffix in (".html", ".css", ".js")]
    assert files
    assert {f"trimaran/api/console/{path.name}" for path in files} <= names


def test_a_client_brings_few_libraries_and_no_upper_bounds(client: Path) -> None:
    (package,) = distributions(name="trimaran", path=[str(packages(client))])
    requirements = [Requirement(text) for text in package.requires or () if "extra ==" not in text]
    assert [requirement.name for requirement in requirements] == ["aiohttp", "cyclopts", "msgspec"]
    assert {specifier.operator for requirement in requirements for specifier in requirement.specifier} == {">="}


async def test_dashboards_and_alerts_come_with_the_client(client: Path, tmp_path: Path) -> None:
    assert (await call(client, "dashboards", "export", str(tmp_path)))[0] == 0
    assert sorted(path.suffix for path in tmp_path.iterdir()) == [".json", ".json", ".json", ".yml"]


async def test_a_node_is_told_what_tracing_needs(server: Path, tmp_path: Path) -> None:
    code, said = await call(server, "serve", "--data", str(tmp_path), "--otlp-url", "http://127.0.0.1:4318")
    assert (code, "pip install 'trimaran[tracing]'" in said) == (2, True)


async def test_a_client_uses_a_node_and_is_told_how_to_become_one(client: Path, server: Path, tmp_path: Path) -> None:
    for command in ("serve", "local", "bench", "certs", "recover"):
        code, said = await call(client, command)
        assert (code, said.count("\n")) == (2, 1)
        assert "pip install 'trimaran[server]'" in said
    async with node(server, tmp_path) as cluster:
        url = ("--url", cluster.nodes["n1"].url)
        assert (await call(client, "queues", "create", "orders", *url))[0] == 0
        assert (await call(client, "send", "orders", "one sloop", *url))[0] == 0
        code, said = await call(client, "receive", "orders", "--ack", *url)
        assert (code, "one sloop" in said) == (0, True)


async def test_a_node_starts_in_a_folder_with_modules_of_the_same_names(server: Path, tmp_path: Path) -> None:
    folder = tmp_path / "project"
    for name in ("api/__init__.py", "cluster.py", "storage.py", "trimaran.py"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("raise SystemExit('not yours')\n")
    cluster = node(server, tmp_path)
    cluster.nodes["n1"].prefix = (shutil.which("env") or "env", f"--chdir={folder}")
    async with cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        assert await cluster.ok("n1", "POST", "/v1/queues/q/messages", {"body": "x"})


def test_pytest_finds_the_fixtures_and_passes_their_page(server: Path, tmp_path: Path) -> None:
    for library in (distribution("pytest"), *needed(distribution("pytest"))):
        link(library, server)
    (tmp_path / "test_page.py").write_text(programs("python-tests.md"))
    argv = [server / "bin/python", "-m", "pytest"]
    assert " 3 passed" in subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=120).stdout


def node(environment: Path, data: Path) -> Cluster:
    """A node of that environment; not started yet."""
    cluster = Cluster(data, count=1)
    argv = cluster.nodes["n1"].argv
    argv[: argv.index("serve")] = [str(environment / "bin/trimaran")]
    return cluster
