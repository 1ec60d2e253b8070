"""`python -m benchmarks.slow_syncs`. The tests have only lower bounds on time, so a busy machine cannot fail them."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
PRELUDE = """
import lmdb, mmap, os, signal, sys, threading, time
os.chdir(sys.argv[1])
file = os.open("file", os.O_RDWR | os.O_CREAT)
os.write(file, b"x")
"""
DELAY_MS = 50
FOREVER_MS = 10**7


def run(delay_ms: object, *command: str | Path) -> subprocess.CompletedProcess[str]:
    argv = (sys.executable, "-m", "benchmarks.slow_syncs", "--ms", str(delay_ms), "--", *command)
    return subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=30, check=False)


def run_script(delay_ms: int, script: str, folder: Path) -> str:
    """Run the script in a child of the command."""
    done = run(delay_ms, "sh", "-c", '"$@"; exit $?', "sh", sys.executable, "-c", PRELUDE + script, folder)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("setup", "call", "syncs"),
    [
        ("", "os.fsync(file)", 1),
        ("", "os.fdatasync(file)", 1),
        ("", "mmap.mmap(file, 1).flush()", 1),
        ("", "os.write(os.open('file', os.O_WRONLY | os.O_SYNC), b'y')", 1),
        ("change = lmdb.open('state').begin(write=True); change.put(b'a', b'b')", "change.commit()", 2),
        # If a signal restarted the delay, this sync would never end.
        ("signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(0, 0.005, 0.005)", "os.fsync(file)", 1),
    ],
)
def test_slow_syncs_delay_each_kind_of_sync(tmp_path: Path, setup: str, call: str, syncs: int) -> None:
    script = f"{setup}\nbegan = time.monotonic()\n{call}\nprint(time.monotonic() - began)\nsignal.setitimer(0, 0)"
    assert float(run_script(DELAY_MS, script, tmp_path)) >= syncs * DELAY_MS / 1000


def test_slow_syncs_hold_up_no_other_call_while_one_waits(tmp_path: Path) -> None:
    script = """
syncing = threading.Thread(target=os.fsync, args=[file], daemon=True)
syncing.start()
while "seccomp" not in open(f"/proc/self/task/{syncing.native_id}/wchan").read():
    time.sleep(0.001)
for size in range(200):
    os.pwrite(file, bytes(size), 0)
print(os.path.getsize("file"), syncing.is_alive())
"""
    assert run_script(FOREVER_MS, script, tmp_path) == "199 True\n"


def test_slow_syncs_keep_the_errors_of_syncs_and_the_exit_code() -> None:
    done = run(1, sys.executable, "-c", "import os; os.fsync(999)")
    assert done.returncode == 1
    assert "Bad file descriptor" in done.stderr


@pytest.mark.parametrize(
    ("delay_ms", "command", "expected"),
    [
        ("nan", ["true"], "not a number of milliseconds"),
        (1, ["no-such-program"], "cannot run no-such-program"),
        (1, [sys.executable, "-m", "benchmarks.slow_syncs", "true"], "cannot be nested"),
    ],
)
def test_slow_syncs_explain_why_they_cannot_start(delay_ms: object, command: list[str], expected: str) -> None:
    done = run(delay_ms, *command)
    assert done.returncode != 0
    assert expected in done.stderr
