"""The wheel alone is a client, and with the extra `server` a node; both work beside packages of any name."""

import shutil
import subprocess
from importlib.metadata import distribution, distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.client.pages import programs
from tests.deploy.installing import build, call, copy_sources, install, link, needed, node, packages

pytestmark = [pytest.mark.extended, pytest.mark.processes]


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", copy_sources(tmp_path_factory.mktemp("source")))


@pytest.fixture(scope="module")
def client(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(wheel, "", tmp_path_factory.mktemp("client"))


@pytest.fixture(scope="module")
def server(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(wheel, "server", tmp_path_factory.mktemp("server"))


def test_client_install_has_few_dependencies_and_no_upper_bounds(client: Path) -> None:
    (package,) = distributions(name="trimaran", path=[str(packages(client))])
    requirements = [Requirement(text) for text in package.requires or () if "extra ==" not in text]
    assert [requirement.name for requirement in requirements] == ["aiohttp", "cronsim", "cyclopts", "msgspec", "tzdata"]
    assert {specifier.operator for requirement in requirements for specifier in requirement.specifier} == {">="}


async def test_client_install_includes_dashboards_and_alerts(client: Path, tmp_path: Path) -> None:
    assert (await call(client, "dashboards", "export", str(tmp_path)))[0] == 0
    assert sorted(path.suffix for path in tmp_path.iterdir()) == [".json", ".json", ".json", ".yml"]


async def test_tracing_error_names_the_missing_dependencies(server: Path, tmp_path: Path) -> None:
    code, output = await call(server, "serve", "--data", str(tmp_path), "--otlp-url", "http://127.0.0.1:4318")
    assert (code, "pip install '/path/to/trimaran[tracing]'" in output) == (2, True)


async def test_client_install_uses_a_node_and_explains_the_server_extra(
    client: Path, server: Path, tmp_path: Path
) -> None:
    for command in ("serve", "local", "bench", "certs", "init", "recover"):
        code, output = await call(client, command)
        assert (code, output.count("\n")) == (2, 1)
        assert "pip install '/path/to/trimaran[server]'" in output
    async with node(server, tmp_path) as cluster:
        url = ("--url", cluster.nodes["n1"].url)
        assert (await call(client, "queues", "create", "orders", *url))[0] == 0
        assert (await call(client, "send", "orders", "one sloop", *url))[0] == 0
        code, output = await call(client, "receive", "orders", "--ack", *url)
        assert (code, "one sloop" in output) == (0, True)


async def test_node_starts_in_a_directory_with_conflicting_module_names(server: Path, tmp_path: Path) -> None:
    folder = tmp_path / "project"
    for name in ("api/__init__.py", "cluster.py", "storage.py", "trimaran.py"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("raise SystemExit('not yours')\n")
    cluster = node(server, tmp_path)
    cluster.nodes["n1"].prefix = (shutil.which("env") or "env", f"--chdir={folder}")
    async with cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/q", {})
        assert await cluster.ok("n1", "POST", "/v1/queues/q/messages", {"body": "x"})


def test_pytest_plugin_provides_the_fixtures_and_passes_their_docs_page(server: Path, tmp_path: Path) -> None:
    for library in (distribution("pytest"), *needed(distribution("pytest"))):
        link(library, server)
    (tmp_path / "test_page.py").write_text(programs("use/testing.md"))
    argv = [server / "bin/python", "-m", "pytest"]
    assert " 7 passed" in subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=120).stdout
