"""Every ordinary way to install from the sources gives the whole package, which works outside the checkout.

test_dist.py installs the wheel and the source package.
"""

import os
import re
import shutil
import subprocess

import pytest

from tests.deploy.installing import (
    NEW_FILES,
    ROOT,
    add_files,
    assert_installed,
    copy_sources,
    install,
    node,
    package_files,
)

pytestmark = [pytest.mark.extended, pytest.mark.processes]
needs_git = pytest.mark.needs("git")

SEND_AND_RECEIVE = """
import subprocess, sys
from trimaran.testing import InMemoryCluster

with InMemoryCluster() as client:
    client.queue("orders", str).create().send("one sloop")
    subprocess.run([sys.argv[1], "receive", "orders", "--ack", "--url", client.url], check=True)
"""
"""Uses the installed server, client and command. A node's processes start in test_dist.py and the editable install."""


@pytest.fixture
def source(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("GIT_")]:  # a git hook may be running the tests
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    folder = copy_sources(tmp_path / "source")
    add_files(folder, NEW_FILES)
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


@needs_git
@pytest.mark.parametrize("way", [zip_archive, git_url, git_url_without_symlinks])
def test_install_is_complete_and_sends_and_receives(way, source, tmp_path, monkeypatch):
    expected = package_files(source)
    environment = install(way(source, monkeypatch), "server", tmp_path / "venv")
    shutil.rmtree(source)
    assert_installed(environment, expected)
    if way is not zip_archive:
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
    assert_installed(install(stage, "", tmp_path / "venv"), package_files(source))
