"""Each release's real code and today's code produce the same outcomes and states from new random logs."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from tests.golden import logs, mutation
from tests.releases.checkout import RELEASES, checkout

pytestmark = pytest.mark.extended

ENTRIES = int(os.environ.get("TEST_ENTRIES", "1000"))
SEED_VARIABLE = "TEST_SEED"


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


@pytest.mark.needs("git")
@pytest.mark.parametrize("name", [name for name, release in RELEASES.items() if release.level is not None])
def test_random_logs_give_the_same_outcomes_and_states_in_a_release_and_today(name, pytestconfig):
    level = RELEASES[name].level
    seed = int(os.environ.get(SEED_VARIABLE) or random.getrandbits(32) * pytestconfig.getoption("random_examples"))
    scripts = mutation.random_scripts([log.script for log in logs.read(level)], seed, ENTRIES)
    expected = replay_in_release(name, scripts)
    assert sum(len(log.states) for log in expected) > ENTRIES // 2, f"seed {seed}: the release crashed on most logs"
    try:
        logs.check(level, expected)
    except Exception as error:
        error.add_note(f"To repeat this run, set {SEED_VARIABLE}={seed}.")
        raise
