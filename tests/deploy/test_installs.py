"""Every ordinary way to install gives the whole package, which sends and receives outside the checkout."""

import os
import re
import shutil
import subprocess
import zlib

import pytest

from tests.deploy.installing import FOLDERS, ROOT, build, copy_sources, install, node, packages

pytestmark = [pytest.mark.extended, pytest.mark.processes]
needs_git = pytest.mark.needs("git")

NEW_FILES = ("api/new/__init__.py", "storage/log/new/deeper/module.py", "trimaran/new/__init__.py")
"""Subpackages that no configuration names, one of them without `__init__.py`."""
SEND_AND_RECEIVE = """
import subprocess, sys
from trimaran.testing import InMemoryCluster

with InMemoryCluster() as client:
    client.queue("orders", str).create().send("one sloop")
    subprocess.run([sys.argv[1], "receive", "orders", "--ack", "--url", client.url], check=True)
"""
"""Uses the installed server, client and command. A node's processes start in test_wheel.py and the editable install."""


@pytest.fixture
def source(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("GIT_")]:  # a git hook may be running the tests
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    folder = copy_sources(tmp_path / "source")
    for name in NEW_FILES:
        (folder / name).parent.mkdir(parents=True)
        (folder / name).touch()
    return folder


def git(folder, *arguments):
    subprocess.run(
        ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *arguments], cwd=folder, check=True
    )


def committed(source):
    git(source, "init", "--quiet")
    git(source, "add", ".")
    git(source, "commit", "--quiet", "--message", "Sources")
    return source


def files(folder):
    """Digests by relative path of all files below `folder`, without links and bytecode."""
    found = (path for path in folder.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {str(path.relative_to(folder)): zlib.crc32(path.read_bytes()) for path in found}


def package_files(source):
    """The files that belong in the installed package."""
    linked = {f"{top}/{name}": digest for top in FOLDERS[1:] for name, digest in files(source / top).items()}
    return files(source / "trimaran") | linked


def wheel(source, _):
    return build("wheel", source)


def sdist(source, _):
    return build("sdist", source)


def git_url(source, _):
    return f"git+{committed(source).as_uri()}"


def git_url_without_symlinks(source, monkeypatch):
    url = git_url(source, monkeypatch)
    (source.parent / "gitconfig").write_text("[core]\nsymlinks = false\n")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(source.parent / "gitconfig"))
    return url


def zip_archive(source, _):
    git(committed(source), "archive", "--prefix=trimaran-main/", "--output=../main.zip", "HEAD")
    return source.parent / "main.zip"


@pytest.mark.parametrize(
    "way",
    [
        pytest.param(zip_archive, marks=needs_git),
        *(pytest.param(way, marks=pytest.mark.extended) for way in (wheel, sdist)),
        *(pytest.param(way, marks=[needs_git, pytest.mark.extended]) for way in (git_url, git_url_without_symlinks)),
    ],
)
def test_install_is_complete_and_sends_and_receives(way, source, tmp_path, monkeypatch):
    expected = package_files(source)
    environment = install(way(source, monkeypatch), "server", tmp_path / "venv")
    shutil.rmtree(source)
    assert files(packages(environment) / "trimaran") == expected
    assert not [name for name in FOLDERS[1:] if (packages(environment) / name).exists()]
    if way not in (zip_archive, wheel):
        return  # the same bytes behave alike, and compiling them takes seconds
    argv = [environment / "bin/python", "-I", "-c", SEND_AND_RECEIVE, environment / "bin/trimaran"]
    assert "one sloop" in subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout


@needs_git
async def test_editable_install_works_in_a_clone_without_symlinks(source, tmp_path):
    """This is how `make run` installs."""
    git(tmp_path, "clone", "--quiet", "--config", "core.symlinks=false", committed(source), "clone")
    assert (tmp_path / "clone/trimaran/api").read_text() == "../api"
    async with node(install(tmp_path / "clone", "server", tmp_path / "venv", "--editable"), tmp_path) as cluster:
        await cluster.ok("n1", "PUT", "/v1/queues/orders", {})
        await cluster.ok("n1", "POST", "/v1/queues/orders/messages", {"body": "one sloop"})
        assert (await cluster.ok("n1", "POST", "/v1/queues/orders/receive", {}))["messages"][0]["body"] == "one sloop"


def test_dockerfile_copies_all_that_the_package_needs(source, tmp_path):
    stage = tmp_path / "build"
    stage.mkdir()
    admitted = re.findall(r"^!(.+)", (ROOT / "deploy/compose/Dockerfile.dockerignore").read_text(), re.MULTILINE)
    for line in re.findall(r"^COPY (?!--from)(.+)", (ROOT / "deploy/compose/Dockerfile").read_text(), re.MULTILINE):
        *names, target = line.split()
        assert set(names) <= set(admitted)
        subprocess.run(["cp", "-RP", *names, stage / target], cwd=source, check=True)
    assert files(packages(install(stage, "", tmp_path / "venv")) / "trimaran") == package_files(source)
