"""What `make dist` refuses, and the GitHub workflow that calls it. test_dist.py installs its output."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from deploy import release
from tests import programs
from tests.clients import npm
from tests.deploy.installing import ROOT, add_files
from trimaran import __version__

WORKFLOW = ROOT / ".github/workflows/ci.yml"
VERSION_FILES = (
    "trimaran/__init__.py",
    "clients/typescript/package.json",
    "clients/typescript/package-lock.json",
    "deploy/helm/trimaran/Chart.yaml",
)


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """A tree with only the files that declare the version, and the package of an earlier build."""
    add_files(tmp_path, (*VERSION_FILES, "dist/trimaran-0.1.0.tar.gz"))
    return release.copy_sources(ROOT, VERSION_FILES, tmp_path)


def refusal(source: Path, *arguments: str) -> str:
    """Return the message of a build that must fail, and must leave no package."""
    with pytest.raises(SystemExit, match=r"^Cannot build the release: ") as raised:
        release.main(arguments, source)
    assert not (source / "dist").exists()
    return str(raised.value)


def test_release_packages_have_one_version() -> None:
    assert release.release_version(ROOT, f"v{__version__}") == __version__


@pytest.mark.parametrize("name", VERSION_FILES)
def test_release_is_refused_if_one_version_differs(source: Path, name: str) -> None:
    (source / name).write_text((source / name).read_text().replace(__version__, "99.0.0"))
    listed = dict(re.findall(r"^ +(\S+): (.+)", refusal(source), re.MULTILINE))
    assert listed == dict.fromkeys(VERSION_FILES, __version__) | {name: "99.0.0"}


@pytest.mark.parametrize("tag", ["v99.0.0", __version__, f"v{__version__}-rc1"])
def test_release_is_refused_for_another_tag(source: Path, tag: str) -> None:
    message = refusal(source, f"--tag={tag}")
    assert f"the tag is {tag}," in message
    assert message.endswith(f"must be v{__version__}")


@pytest.mark.parametrize(
    ("missing", "remedy"), [("node", "Node.js 26 or newer"), ("compiler", "run `npm ci`"), ("helm", "needs Helm")]
)
def test_release_names_a_missing_tool(source: Path, missing: str, remedy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release.shutil, "which", lambda name: name)
    monkeypatch.setattr(npm, "has_node", lambda: missing != "node")
    monkeypatch.setattr(npm, "is_installed", lambda project: missing != "compiler")
    monkeypatch.setattr(programs, "find", lambda name: None if name == missing else name)
    assert remedy in refusal(source)


def test_release_shows_the_output_of_a_tool_that_fails(tmp_path: Path) -> None:
    (source := tmp_path / "source").mkdir()
    with pytest.raises(release.ReleaseError, match="building the wheel failed:\nfirst\nsecond"):
        release.build_file("wheel", source, "sh", "-c", "echo first; echo second >&2; exit 1")


@pytest.mark.slow
def test_make_dist_takes_a_tag_only_from_its_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TAG", "latest")
    for arguments, tag in (([], ""), (["TAG=v1.2.3"], "v1.2.3")):
        commands = subprocess.check_output(["make", "--dry-run", "dist", *arguments], cwd=ROOT, text=True)
        assert f'-m deploy.release --tag="{tag}"' in commands


def test_github_workflow_only_calls_make_and_can_only_read() -> None:
    workflow = yaml.safe_load(WORKFLOW.read_text())
    jobs = workflow["jobs"].values()
    commands = [step["run"] for job in jobs for step in job["steps"] if "run" in step]
    files = "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME"
    assert commands == ["make test", f'make dist TAG="$GITHUB_REF_NAME" FILES_URL="{files}"']
    assert workflow["permissions"] == {"contents": "read"}
    assert all("timeout-minutes" in job and "permissions" not in job for job in jobs)


@pytest.mark.needs("actionlint")
def test_github_workflow_passes_actionlint() -> None:
    done = subprocess.run([programs.need("actionlint"), WORKFLOW], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr
