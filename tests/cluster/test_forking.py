"""A forked child behaves like a new interpreter, and forks are used only where they are enabled and safe."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

CHILD = """
import asyncio, atexit, os, random, signal, stat, sys
IMPORTER = os.getpid()

def main():
    asyncio.run(asyncio.sleep(0))
    exec(sys.argv[1])

if __name__ == "__main__":
    main()
"""
PARENT = """
import asyncio, os, signal, sys, threading
from trimaran.cluster.runtime import forking
from trimaran.cluster.runtime.process import python

IS_FORK = "sys.exit(10 + (IMPORTER != os.getpid()))"

async def run(code, *descriptors):
    return await (await forking.start(python("child", code), lambda: None, descriptors)).wait()

async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, os.abort)
    forking.enable("child")
    assert await run(IS_FORK) == 11
    assert await run("raise KeyError('reported')") == 1
    assert await run("atexit.register(os._exit, 5)") == 5

    reader, writer = os.pipe()
    assert await run(f"assert not stat.S_ISFIFO(os.fstat({writer}).st_mode)") == 0
    for _ in range(2):
        assert await run(f"os.write({writer}, random.randbytes(8))", writer) == 0
    assert os.read(reader, 8) != os.read(reader, 8)

    starting = await forking.start(python("child", "signal.alarm(20); signal.pause()"), lambda: None)
    starting.terminate()
    assert await starting.wait() == -signal.SIGTERM

    threading.Thread(target=threading.Event().wait, daemon=True).start()
    assert await run(IS_FORK) == 10

async def without_enabling():
    import child
    assert await run(IS_FORK) == 10

asyncio.run(globals()[sys.argv[1]]())
"""


def errors_of(function, folder):
    (folder / "child.py").write_text(CHILD)
    environment = os.environ | {"PYTHONPATH": str(folder)}
    argv = [sys.executable, "-W", "error", "-c", PARENT, function]
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_fork_has_its_own_exit_code_descriptors_signals_and_random_numbers(tmp_path):
    assert errors_of("main", tmp_path).endswith("KeyError: 'reported'\n")


def test_fork_is_not_used_unless_enabled(tmp_path):
    assert not errors_of("without_enabling", tmp_path)
