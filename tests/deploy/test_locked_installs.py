"""A locked install uses nothing that the locks do not pin, even to build a source package.

Each place's own commands install small locks from a folder, which also offers a newer, unpinned build tool.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

from tests.containers.trees import pins
from tests.deploy.installing import ROOT

pytestmark = pytest.mark.slow

BUILD_TOOL = """
import pathlib, shutil

def build_wheel(directory, *_, **__):
    with open({record!r}, "a") as record:
        record.write("{version}")
    return pathlib.Path(shutil.copy(next(pathlib.Path().glob("*.whl")), directory)).name
"""
PROJECT = '[build-system]\nrequires = ["tool"]\nbuild-backend = "tool"\n'


def wheel(folder: Path, name: str, version: int, code: str = "") -> Path:
    path, info = folder / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{name}.py", code)
        archive.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{info}/RECORD", "")
    return path


def source_package(folder: Path, name: str) -> Path:
    (source := folder.parent / f"{name}-1").mkdir()
    (source / "pyproject.toml").write_text(PROJECT)
    wheel(source, name, 1)
    return Path(shutil.make_archive(folder / source.name, "gztar", source.parent, source.name))


def pin(file: Path) -> str:
    return f"{file.name.partition('-')[0]}==1 --hash=sha256:{hashlib.sha256(file.read_bytes()).hexdigest()}\n"


def make_commands(uv: str) -> str:
    argv = ["make", "--dry-run", "--always-make", "VENV=unused", f"UV={uv}", "unused/ready"]
    return subprocess.check_output(argv, cwd=ROOT, text=True)


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("place", ["Makefile", "deploy/compose/Dockerfile", "docs/operate/deploy.md"])
def test_locked_install_builds_source_packages_with_the_pinned_tool(place, tmp_path):
    (index := tmp_path / "index").mkdir()
    record = tmp_path / "record"
    tool, _ = (wheel(index, "tool", n, BUILD_TOOL.format(record=str(record), version=n)) for n in (1, 2))
    lock = ""
    for name, file in (("-build", tool), ("-node", source_package(index, "node")), ("", source_package(index, "dev"))):
        lock += pin(file)
        (tmp_path / f"requirements{name}.lock").write_text(lock)
    venv.create(tmp_path / "venv", symlinks=True)
    program = [sys.executable, "-m", "pip", "--python", tmp_path / "venv/bin/python", "install", "--no-index"]
    variables = {"PIP_CONFIG_FILE": os.devnull, "PIP_FIND_LINKS": str(index), "PIP_NO_CACHE_DIR": "1"}
    text = make_commands(uv="") if place == "Makefile" else (ROOT / place).read_text()
    for options in re.findall(r"bin/pip install ([^|\n]*--require-hashes[^|\n]*)", text):
        subprocess.run([*program, *options.split()], cwd=tmp_path, env=variables, check=True)
    assert set(record.read_text()) == {"1"}
    assert "disable-pip-version-check" in text.lower().replace("_", "-"), "that check asks the index about pip"


def test_locked_install_with_uv_has_the_same_steps_and_seeds_no_package():
    with_pip, with_uv = (re.findall(r"--require-hashes.*\.lock", make_commands(uv)) for uv in ("", "uv"))
    assert with_uv == with_pip
    assert "--seed" not in make_commands("uv")


def test_locked_build_tools_are_those_of_the_other_locks():
    build, node = (pins((ROOT / f"requirements-{name}.lock").read_text()) for name in ("build", "node"))
    assert "setuptools" in build
    assert build.items() <= node.items()
