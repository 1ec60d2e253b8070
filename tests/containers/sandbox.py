"""Runs services in one of the trees, apart from the machine. `sandbox.sh` creates and removes the namespaces."""

import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from tests import programs
from tests.waiting import eventually_blocking

POLL_S = 0.2
WAIT_TIMEOUT_S = 180


def wait_until(condition: Callable[[], Any], what: str, timeout_s: float = WAIT_TIMEOUT_S) -> Any:
    """Wait with a long timeout and long pauses, because each poll runs a command."""
    return eventually_blocking(condition, what, timeout_s, poll_s=POLL_S)


@dataclass(frozen=True)
class Sandbox:
    state: Path
    """A temporary folder with the same path inside and outside. Its `lower` is the unchanged tree."""
    process: subprocess.Popen
    pid: int
    log: IO[str]

    @property
    def network(self) -> tuple[str, ...]:
        """The command prefix that runs one of the machine's own programs in the sandbox's network."""
        return ("nsenter", f"--net=/proc/{self.pid}/ns/net")

    def start(self, script: str) -> None:
        """Have the first process run a script. A command that fails ends the sandbox."""
        self.process.stdin.write(f"{script}\n")
        self.process.stdin.flush()

    def wait_until(self, condition: Callable[[], Any], what: str) -> Any:
        """Like the function, but with the sandbox's output in the error, and only while the sandbox runs."""

        def checked() -> Any:
            assert self.process.poll() is None, f"the sandbox ended before {what}"
            return condition()

        try:
            return wait_until(checked, what)
        except AssertionError as error:
            error.add_note(Path(self.log.name).read_text()[-4000:])
            raise


@contextmanager
def sandbox(tree: Path, shared: Sequence[Path] = ()) -> Iterator[Sandbox]:
    """Start a sandbox that sees the `shared` folders of the machine at their own paths."""
    state = Path(tempfile.mkdtemp(prefix="trimaran-sandbox-", dir=os.environ.get("PYTEST_DEBUG_TEMPROOT")))
    argv = ["bash", Path(__file__).with_suffix(".sh"), tree, state, *sorted(shared)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    # In a session of its own, it survives Ctrl-C until it has cleaned up. Leaving the block closes its input.
    with (
        tempfile.NamedTemporaryFile("a", prefix="trimaran-sandbox-", suffix=".log") as log,
        subprocess.Popen(argv, env={"PATH": os.environ["PATH"]}, stderr=log, start_new_session=True, **pipes) as shell,
    ):
        if not (pid := shell.stdout.readline()):
            programs.report_missing("a sandbox", f"this machine refuses one: {Path(log.name).read_text()}")
        yield Sandbox(state, shell, int(pid), log)
