"""Download and load the frameworks' own test suites. `make test` downloads them.

The tests are not in the installed packages, so they come from the source distributions of the locked versions.
"""

from __future__ import annotations

import importlib.util
import re
import shutil
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType

LOCK = Path(__file__).parents[2] / "requirements.lock"
FILES = {
    "kombu": ("t/integration/common.py",),
    "dramatiq": ("tests/test_callbacks.py", "tests/test_composition.py", "tests/test_results.py"),
}
INSTALL_S = 300


def place(package: str, file: str) -> Path:
    """Return the path of a test file."""
    return Path(sys.prefix) / "share" / f"{package}-{version(package)}-tests" / Path(file).name


def load(package: str, file: str) -> ModuleType | None:
    """Import a test module. Return None if it has not been downloaded."""
    if not place(package, file).exists():
        return None
    spec = importlib.util.spec_from_file_location(f"{package}_{Path(file).stem}", place(package, file))
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def install(package: str) -> None:
    """Download a package's tests, if possible."""
    pip = shutil.which("pip", path=str(Path(sys.executable).parent)) or shutil.which("pip")
    locked = re.search(rf"^{package}=={re.escape(version(package))} (?:.*\\\n)+.*", LOCK.read_text(), re.MULTILINE)
    if all(place(package, file).exists() for file in FILES[package]) or pip is None or locked is None:
        return
    sys.stderr.write(f"==> getting the tests of {package} {version(package)}\n")
    with TemporaryDirectory() as folder:
        wanted = Path(folder) / "wanted.txt"
        wanted.write_text(locked[0])
        argv = [pip, "--python", sys.executable, "download", "--quiet", "--no-deps", "--no-binary", ":all:"]
        argv += ["--no-build-isolation", "--require-hashes", "--requirement", str(wanted), "--dest", folder]
        try:
            subprocess.run(argv, timeout=INSTALL_S, check=True)
        except (OSError, subprocess.SubprocessError) as error:
            sys.stderr.write(f"==> that failed, so they will not be run: {error}\n")
            return
        with tarfile.open(next(Path(folder).glob("*.tar.gz"))) as source:
            for file in FILES[package]:
                found = source.extractfile(f"{package}-{version(package)}/{file}")
                assert found is not None
                place(package, file).parent.mkdir(parents=True, exist_ok=True)
                place(package, file).write_bytes(found.read())


if __name__ == "__main__":
    for name in FILES:
        install(name)
