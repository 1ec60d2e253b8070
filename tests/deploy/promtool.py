"""Finds and installs promtool, which tests Prometheus alerts. `make test` installs it.

The binary is extracted from Debian's package, because installing the package would start a Prometheus server.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

PACKAGE = "prometheus"
OWN = Path(sys.prefix) / "bin" / "promtool"
INSTALL_S = 300


def find() -> str | None:
    """Return the path of promtool, or None."""
    return shutil.which("promtool") or (str(OWN) if OWN.exists() else None)


def need() -> str:
    """Return the path of promtool, or skip the test with instructions for installing it."""
    return find() or pytest.skip("this is tested with promtool: python -m tests.deploy.promtool")


def install() -> None:
    """Download promtool, if this is a Debian machine with access to its package repository."""
    if find() is not None or shutil.which("apt-get") is None:
        return
    sys.stderr.write(f"==> getting promtool, of the package {PACKAGE}\n")
    with TemporaryDirectory() as place:
        try:
            for argv in (["apt-get", "-q", "download", PACKAGE], ["sh", "-c", "dpkg-deb -x *.deb ."]):
                subprocess.run(argv, cwd=place, stdout=subprocess.DEVNULL, timeout=INSTALL_S, check=True)
        except (OSError, subprocess.SubprocessError) as error:
            sys.stderr.write(f"==> that failed, so alerts will not be tested: {error}\n")
            return
        shutil.copy(Path(place) / "usr" / "bin" / "promtool", OWN)


if __name__ == "__main__":
    install()
