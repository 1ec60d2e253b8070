"""The set-up of the tests: only the installer installs, it lists its steps first, and CI skips no missing program."""

import ast
import os
import platform
import re
import subprocess
from pathlib import Path

import pytest

from tests import installer, programs

ROOT = Path(__file__).parents[1]
PACKAGE_MANAGERS = ("apt", "apt-get", "conda", "dpkg", "dpkg-deb", "micromamba", "npm", "npx", "pip", "pip3", "uv")
MANAGER_OR_INSTALLER = re.compile(rf"""["' ]({"|".join(PACKAGE_MANAGERS)})["' ]|\binstaller\b""")


@pytest.fixture(autouse=True)
def _programs_allowed(monkeypatch):
    """These tests need no program, but ask for some."""
    monkeypatch.setattr(programs, "allowed", True)


def installs(source: str) -> bool:
    """Whether Python code imports the installer, or has a package manager as the first word of an argument."""
    if not MANAGER_OR_INSTALLER.search(source):  # parsing every file would take seconds
        return False
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            if re.search(r"\btests\b.*\binstaller\b", ast.unparse(node)):
                return True
        elif isinstance(node, ast.Call | ast.List | ast.Tuple):
            for argument in node.args if isinstance(node, ast.Call) else node.elts:
                start = argument.values[0] if isinstance(argument, ast.JoinedStr) and argument.values else argument
                text = start.value if isinstance(start, ast.Constant) else None
                if isinstance(text, str) and text.partition(" ")[0] in (*PACKAGE_MANAGERS, "tests.installer"):
                    return True
    return False


@pytest.mark.parametrize(
    "source",
    [
        'run(["apt-get", "install", "nginx"])',
        'run(f"npm install {name}", shell=True)',
        'argv = (sys.executable, "-m", "pip", "download")',
        "from tests import installer, programs",
        "from tests.installer import unpack",
    ],
)
def test_installation_is_recognized_in_source_code(source):
    assert installs(source)


@pytest.mark.extended
def test_pytest_never_installs():
    files = [path for folder in ("tests", "benchmarks/checks") for path in (ROOT / folder).rglob("*.py")]
    found = {str(path.relative_to(ROOT)) for path in files if installs(path.read_text())}
    # These install into temporary environments, without a package index.
    offline = {
        "tests/deploy/installing.py": "--no-index",
        "tests/deploy/test_locked_installs.py": "--no-index",
        "tests/typescript/package.py": "--offline",
    }
    allowed = {"tests/installer.py", "tests/containers/bootstrap.py", "tests/test_setup.py", *offline}
    allowed.add("tests/test_benchmarks.py")  # It only names the installer, in a command that it does not run.
    assert found == allowed, "add the program to tests/programs.py, and call `programs.need` in the test"
    assert all(f'"{flag}"' in (ROOT / name).read_text() for name, flag in offline.items())


@pytest.fixture
def bare_machine(monkeypatch, tmp_path):
    """A machine without any program. Its PATH is the empty `tmp_path`."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(programs, "HOME", tmp_path / "programs")
    monkeypatch.setattr(programs, "find_under", lambda root, program: None)


@pytest.mark.usefixtures("bare_machine")
@pytest.mark.parametrize(
    ("program", "processor", "required", "outcome"),
    [
        ("haproxy", "x86_64", "", pytest.skip.Exception),
        ("haproxy", "x86_64", "0", pytest.skip.Exception),
        ("haproxy", "x86_64", "1", pytest.fail.Exception),
        ("haproxy", "aarch64", "1", pytest.fail.Exception),
        ("helm", "x86_64", "1", pytest.fail.Exception),
        ("helm", "aarch64", "1", pytest.skip.Exception),
    ],
)
def test_missing_program_skips_a_test_but_fails_it_in_ci(program, processor, required, outcome, monkeypatch):
    monkeypatch.setenv(programs.REQUIRE_VARIABLE, required)
    monkeypatch.setattr(platform, "machine", lambda: processor)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="make test-setup") as raised:
        programs.need(program)
    assert raised.type is outcome


def test_needing_an_installed_program_fails_a_test_of_the_lower_tiers(monkeypatch):
    assert programs.need("sh")
    monkeypatch.setattr(programs, "allowed", False)
    with pytest.raises(pytest.fail.Exception, match="needs sh.*mark it"):
        programs.need("sh")


def test_ci_requires_the_programs():
    assert f"\nexport {programs.REQUIRE_VARIABLE}=1\n" in (ROOT / ".ci/run").read_text()


@pytest.mark.usefixtures("bare_machine")
def test_installer_lists_every_step_first_and_continues_after_a_failure(monkeypatch, tmp_path, capsys):
    for name in ("apt-get", "micromamba"):
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name} is offline >&2\nexit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    installer.carry_out(installer.plan({"chromium", "haproxy", "helm"}))
    listed, unpacking, conda = capsys.readouterr().err.split("==> installing ")
    possible, impossible = listed.split("cannot be installed")
    assert "haproxy" in possible
    assert "kubernetes-helm" in possible
    assert re.search("chromium.*needs root", impossible)
    assert "apt-get is offline" in unpacking
    assert "micromamba is offline" in conda


def test_unpacked_program_starts_with_its_libraries(monkeypatch, tmp_path):
    monkeypatch.setattr(programs, "HOME", tmp_path / "with space")
    libraries = programs.folder("haproxy") / "usr/lib/x86_64-linux-gnu"
    libraries.mkdir(parents=True)
    program = programs.folder("haproxy") / "usr/sbin/haproxy"
    program.parent.mkdir()
    program.write_text('#!/bin/sh\necho "$1:$LD_LIBRARY_PATH"\n')
    program.chmod(0o755)
    installer.write_launchers("haproxy")
    argument, *places = subprocess.check_output([programs.need("haproxy"), "a b"], text=True).strip().split(":")
    assert argument == "a b"
    assert libraries.resolve() in [Path(place).resolve() for place in places]


def test_make_help_all_lists_every_target():
    targets = re.findall(r"^([a-z][\w-]*):(?!=)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    listing = subprocess.check_output(["make", "--no-print-directory", "help-all"], cwd=ROOT, text=True)
    assert "check" in targets
    assert re.findall(r"^  (\S+)", listing, re.MULTILINE) == targets, "describe each target after `##` on its line"


def test_make_prints_help_by_default_that_fits_on_one_screen():
    lines = subprocess.check_output(["make", "--no-print-directory"], cwd=ROOT, text=True).splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 100
    assert any(line.startswith("  check ") for line in lines)
    assert "make help-all" in lines[-1]
