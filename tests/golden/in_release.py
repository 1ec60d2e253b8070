"""Replay scripts with the real code of a release, in a process that runs `release_replay.py`."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec

from tests.golden import logs
from tests.releases.checkout import checkout


def replay_in_release(name, scripts):
    """Replay the scripts in a release. No replica gets past an entry that crashes, so a log ends there."""
    release = checkout(name, precompile=False)
    command = [sys.executable, str(Path(__file__).with_name("release_replay.py"))]
    encoded, environment = msgspec.msgpack.encode(scripts), os.environ | release.environment
    output = subprocess.run(command, input=encoded, stdout=subprocess.PIPE, env=environment, check=True, timeout=300)
    source, results = msgspec.msgpack.decode(output.stdout)
    assert Path(source).is_relative_to(release.tree)
    return [
        logs.Log(
            msgspec.structs.replace(script, payloads=script.payloads[: len(entries)]),
            [logs.hash_of(outcomes) for outcomes, _ in entries],
            [bytes.fromhex(digest)[: logs.HASH_BYTES] for _, digest in entries],
            [],
        )
        for script, entries in zip(scripts, results, strict=True)
    ]
