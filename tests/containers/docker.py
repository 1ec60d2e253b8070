"""A user's machine with Docker: runs scripts against an engine, and removes what they created there."""

import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.manual.pages import ROOT

TIMEOUT_S = 600
_KINDS = {
    "container": ("ls --all --format '{{.Names}}'", "rm --force --volumes"),
    "network": ("ls --format '{{.Name}}'", "rm"),
    "volume": ("ls --format '{{.Name}}'", "rm"),
    "image": ("ls --format '{{.Repository}}:{{.Tag}}'", "rm"),
}
"""The commands that list and remove each kind of object, in the order of removal."""


class Engine(NamedTuple):
    address: str
    """The value of DOCKER_HOST."""
    client: Path
    plugins: Sequence[Path]
    """The folders with Compose and buildx, besides the system's."""
    network: Sequence[str] = ()
    """The command prefix that runs a program where the published ports are."""


class Result(NamedTuple):
    code: int
    output: str
    """Standard output and standard error, interleaved."""


def running_engine() -> Engine | None:
    """Return the contributor's engine, if it answers. A remote one would not publish its ports on this machine."""
    if (client := shutil.which("docker")) is None:
        return None

    def ask(*arguments: str) -> str:
        return subprocess.run([client, *arguments], capture_output=True, text=True, timeout=30, check=True).stdout

    with suppress(subprocess.SubprocessError):
        address = ask("context", "inspect", "--format", "{{.Endpoints.docker.Host}}").strip()
        if address.startswith("unix://"):
            ask("version")
            plugins = json.loads(ask("info", "--format", "{{json .ClientInfo.Plugins}}")) or ()
            return Engine(address, Path(client), [Path(plugin["Path"]).parent for plugin in plugins])
    return None


def execute(argv: Sequence[str | Path], cwd: Path, environment: Mapping[str, str], timeout_s: float) -> Result:
    """Run a program, and then end all the processes that it left in its group."""
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = subprocess.Popen(argv, cwd=cwd, env=environment, start_new_session=True, **streams)
        try:
            with suppress(subprocess.TimeoutExpired):
                process.wait(timeout_s)
        finally:
            code = process.poll()
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        output.seek(0)
        assert code is not None, f"not within {timeout_s} s: {argv[-1]}\n{output.read()}"
        return Result(code, output.read())


@dataclass(frozen=True)
class Docker:
    engine: Engine
    home: Path
    name: str
    """Stands for `trimaran` in the names of projects, images, containers, networks and volumes."""

    @property
    def environment(self) -> dict[str, str]:
        """The variables of every program. `python` and `trimaran` are those of the tests' virtual environment."""
        path = os.pathsep.join([str(self.home / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])
        return {"PATH": path, "HOME": str(self.home), "LANG": "C.UTF-8", "DOCKER_HOST": self.engine.address}

    def run(
        self, script: str, cwd: Path = ROOT, env: Mapping[str, str] | None = None, timeout_s: float = TIMEOUT_S
    ) -> Result:
        """Run a bash script, which stops at its first failure."""
        argv = [*self.engine.network, "bash", "-eo", "pipefail", "-c", script]
        return execute(argv, cwd, self.environment | dict(env or {}), timeout_s)

    def ok(self, script: str, *arguments, **options) -> str:
        """Run a script that must succeed, and return its output."""
        code, output = self.run(script, *arguments, **options)
        assert code == 0, f"exit code {code}:\n{script}\n{output}"
        return output

    def remove(self, kinds: Sequence[str] = ("container", "network", "volume")) -> None:
        """Remove the objects whose names contain `name`. By default the images stay."""
        for kind in kinds:
            listing, removal = _KINDS[kind]
            if names := re.findall(rf"\S*{self.name}\S*", self.ok(f"docker {kind} {listing}")):
                self.ok(f"docker {kind} {removal} {' '.join(names)}")


@contextmanager
def user_of(engine: Engine) -> Iterator[Docker]:
    """Yield a user who has an empty home and a new name, and clean up afterwards."""
    with tempfile.TemporaryDirectory(prefix="trimaran-home-") as name:
        home = Path(name)
        for folder in ("bin", ".docker"):
            (home / folder).mkdir()
        (home / "bin/docker").symlink_to(engine.client)
        (home / ".docker/config.json").write_text(json.dumps({"cliPluginsExtraDirs": [*map(str, engine.plugins)]}))
        docker = Docker(engine, home, f"trimaran-test-{secrets.token_hex(4)}")
        try:
            yield docker
        finally:
            docker.remove(tuple(_KINDS))
