"""Take a cluster of production size through the procedures of the manual, under load."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from tests.chaos.run import print_progress
from tests.chaos.tools import in_sandbox
from tests.lifetime.production import state
from tests.lifetime.production.history import History
from tests.lifetime.production.procedures import ON_REQUEST, PREREQUISITES, PROCEDURES
from tests.lifetime.production.run import Plan
from tests.lifetime.production.traffic import RATE
from tests.lifetime.violation import TIMEOUT_VARIABLE
from tests.releases.checkout import LAST_RELEASE

TIMEOUT_S = 600
"""The limit of each wait at this size. A command gets three times as long."""


def _positive(text: str) -> float:
    if not 0 < (number := float(text)) < float("inf"):
        raise argparse.ArgumentTypeError("must be a number above 0")
    return number


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lifetime", description=__doc__)
    parser.add_argument("--production", action="store_true", required=True)
    parser.add_argument(
        "--procedures", nargs="+", choices=PROCEDURES, metavar="NAME", help=f"some of {', '.join(PROCEDURES)}"
    )
    parser.add_argument("--scale", type=_positive, default=1.0, help="the size of the state, such as 0.02")
    parser.add_argument("--rate", type=_positive, default=RATE, help="messages a second; default: %(default)s")
    parser.add_argument("--cache", type=Path, default=Path(sys.prefix) / "production", help="folder of built states")
    parser.add_argument("--keep-logs", action="store_true", help="also after a run that has passed")
    arguments = parser.parse_args(argv)
    names = arguments.procedures = arguments.procedures or [name for name in PROCEDURES if name not in ON_REQUEST]
    if "upgrade" in names[1:]:
        parser.error("upgrade must be the first procedure")
    for position, name in enumerate(names):
        if missing := [each for each in PREREQUISITES.get(name, ()) if each not in names[:position]]:
            parser.error(f"put {' and '.join(missing)} before {name}")
    return arguments


def _in_sandbox(module: str, *arguments: object) -> int:
    argv = (sys.executable, "-m", f"tests.lifetime.production.{module}", *map(str, arguments))
    environment = {TIMEOUT_VARIABLE: str(TIMEOUT_S)} | os.environ
    return subprocess.run(in_sandbox(argv), env=environment, check=False).returncode


def main(arguments: argparse.Namespace) -> int:
    release, scale = LAST_RELEASE.name, arguments.scale
    folder = arguments.cache.resolve() / state.folder_name(release, scale)
    logs = Path(tempfile.mkdtemp(prefix="trimaran-lifetime-production-"))
    print_progress(f"{History(scale).describe()}; {arguments.rate:,.0f} messages a second; logs in {logs}")
    if not state.is_usable(folder):
        print_progress(f"building the state with release {release} in {folder}")
        (logs / "build").mkdir()
        if _in_sandbox("state", release, scale, folder, logs / "build"):
            return 1
    plan = Plan(str(folder), scale, arguments.rate, arguments.procedures)
    has_failed = _in_sandbox("run", msgspec.json.encode(plan).decode(), logs) != 0
    if has_failed or arguments.keep_logs:
        print_progress(f"logs are kept in {logs}")
    else:
        shutil.rmtree(logs)
    sys.stdout.write(f"lifetime at production size: {'FAILED' if has_failed else 'passed'}\n")
    return int(has_failed)
