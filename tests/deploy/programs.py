"""Finds Helm, Kubernetes and Compose. `python -m tests.deploy.programs [PROGRAM ...]` installs them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGES = {
    "helm": "kubernetes-helm=4.2.0",
    "etcd": "etcd=3.4.16",
    "kube-apiserver": "kubernetes-server=1.34.3",
    "kube-controller-manager": "kubernetes-server=1.34.3",
    "kubectl": "kubernetes-client=1.34.3",
    "docker-compose": "docker-compose=5.5.1",
}
INSTALL_S = 300


def _prefix(program: str) -> Path:
    return Path(sys.prefix, "programs", PACKAGES[program].replace("=", "-"))


def find(program: str) -> str | None:
    return shutil.which(program, path=_prefix(program) / "bin") or shutil.which(program)


def need(program: str) -> str:
    """Return a program's path, or skip the test with instructions for installing it."""
    remedy = "install it, or install micromamba and run python -m tests.deploy.programs"
    return find(program) or pytest.skip(f"needs {program}: {remedy}")


def install(program: str) -> None:
    """Install the tested version from conda-forge into the virtual environment, if micromamba exists."""
    if (_prefix(program) / "bin" / program).exists() or shutil.which("micromamba") is None:
        return
    sys.stderr.write(f"==> getting {PACKAGES[program]} from conda-forge\n")
    create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(_prefix(program)), "--override-channels"]
    try:
        subprocess.run([*create, "--channel", "conda-forge", PACKAGES[program]], timeout=INSTALL_S, check=True)
    except subprocess.SubprocessError as error:
        sys.stderr.write(f"==> that failed, so the tests that need {program} will be skipped: {error}\n")


if __name__ == "__main__":
    for name in sys.argv[1:] or PACKAGES:
        install(name)
