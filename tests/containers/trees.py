"""The Debian file systems in which Docker Engine and systemd run. `tests.installer` builds them."""

import os
import re
import subprocess
import zlib
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tests import programs
from tests.releases.checkout import LAST_RELEASE, REPOSITORY

HOME = programs.HOME / "trees"


def pins(lock: str) -> dict[str, str]:
    """Return each package's requirement with its hashes. Markers are dropped, since they describe the wrong Python."""
    found = re.findall(r"^(\S+)==(\S+).*?( --hash.*)", lock.replace("\\\n", ""), re.MULTILINE)
    return {name: f"{name}=={version}{hashes}\n" for name, version, hashes in found}


@dataclass
class Tree:
    name: str
    suite: str
    packages: str
    has_wheels: bool = False
    """Whether pip finds a node's locked packages in the tree, and so needs no network."""
    has_current_pip: bool = False
    """Whether new virtual environments get the pip of requirements.lock instead of Debian's."""

    @cached_property
    def downloads(self) -> list[tuple[str, str]]:
        """The requirements files to download, each with its folder in the tree."""
        locks = []
        if self.has_wheels:
            locks.append((REPOSITORY / "requirements-node.lock").read_text())
        # The base image also builds the last release. A shallow clone gives no text, and skips its tests of upgrades.
        if self.has_current_pip:
            show = ["git", "-C", REPOSITORY, "show", f"{LAST_RELEASE.commit}:requirements-node.lock"]
            locks.append(subprocess.run(show, capture_output=True, text=True).stdout)
        found = [("".join(pins(lock).values()), "wheels") for lock in dict.fromkeys(locks) if lock]
        if self.has_current_pip:
            found.append((pins((REPOSITORY / "requirements.lock").read_text())["pip"], "usr/share/python-wheels"))
        return found

    @property
    def path(self) -> Path:
        """The folder, which exists only once it is complete. Its name changes with its recipe."""
        return HOME / f"{self.name}-{zlib.crc32(repr((self, self.downloads)).encode()):08x}"

    def need(self, alternative: str = "") -> Path:
        """Return the folder, or end the test."""
        if os.geteuid() != 0 or not self.path.exists():
            remedy = f"{alternative}run `make test-containers` as root on Debian"
            programs.report_missing(f"a usable {self.name} tree", remedy)
        return self.path


_PYTHON = "python3 python3-venv ca-certificates netbase tzdata passwd"
ENGINE = Tree("engine", "trixie", "docker.io docker-cli docker-buildx docker-compose iproute2 mount")
BASE_IMAGE = Tree("base", "bookworm", f"{_PYTHON} python-is-python3", has_wheels=True, has_current_pip=True)
SYSTEMD = Tree(
    "systemd", "bookworm", f"{_PYTHON} systemd-sysv systemd-container dbus git iproute2 procps", has_wheels=True
)
