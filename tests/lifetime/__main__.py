"""`python -m tests.lifetime` takes real clusters through the procedures of the manual. `make lifetime` runs a pass.

Each run has a sandbox of its own (`tests.chaos.tools`), and leaves nothing behind except the logs of a failed run.
"""

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from tests.chaos.__main__ import SKIPPED
from tests.chaos.run import VERDICT, print_progress
from tests.chaos.tools import in_sandbox, obstacle
from tests.clients import npm
from tests.lifetime.campaign import completed, unperformed, untriggered
from tests.lifetime.procedures import PROCEDURES
from tests.lifetime.production import command as production
from tests.lifetime.run import Plan, Verdict
from tests.releases.checkout import RELEASES, missing_history
from tests.scenarios import driver


def seeds(text: str) -> list[int]:
    """Parse a list such as `1,7,20..29`."""
    ranges = [part.partition("..") for part in text.split(",")]
    return [seed for first, _, last in ranges for seed in range(int(first), int(last or first) + 1)]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lifetime", description=__doc__, allow_abbrev=False)
    parser.add_argument(
        "--production", action="store_true", help="run at production size; with --help, show the options of that"
    )
    parser.add_argument("--seeds", type=seeds, default="1", help="such as 7, or 1,7,20..29")
    parser.add_argument("--length", type=int, default=6, help="the number of procedures in each run")
    parser.add_argument("--procedures", nargs="+", default=[], choices=PROCEDURES, metavar="NAME", help="run these")
    parser.add_argument(
        "--prefer", nargs="+", default=[], choices=PROCEDURES, metavar="NAME", help="draw these first, where they apply"
    )
    parser.add_argument("--first-release", choices=("", *RELEASES), help="the release to upgrade from; '' for none")
    parser.add_argument("--shards", action=argparse.BooleanOptionalAction, help="default: the seed decides")
    parser.add_argument(
        "--large",
        action=argparse.BooleanOptionalAction,
        help="many queues, a long backlog, default thresholds, limited CPU and memory; default: seeds 10, 30, …",
    )
    parser.add_argument("--jobs", type=int, default=1, help="the number of runs at a time; each can use a core")
    parser.add_argument("--results", type=Path, help="file to which each run's result is added, as a line of JSON")
    return parser.parse_args()


def plan_of(seed: int, preferred: list[str], arguments: argparse.Namespace) -> Plan:
    plan = Plan.draw(seed, arguments.length, arguments.first_release)
    shards = plan.shards if arguments.shards is None else arguments.shards
    large = plan.large if arguments.large is None else arguments.large
    chosen = {"procedures": tuple(arguments.procedures), "preferred": tuple(preferred)}
    return msgspec.structs.replace(plan, shards=shards, large=large, **chosen)


def one(plan: Plan, results: Path | None) -> Verdict:
    """Execute a run in a new sandbox."""
    print_progress(f"seed {plan.seed}: {plan.describe()}")
    directory = Path(tempfile.mkdtemp(prefix=f"trimaran-lifetime-{plan.seed}-"))
    argv = (sys.executable, "-m", "tests.lifetime.run", msgspec.json.encode(plan).decode(), str(directory))
    code = subprocess.run(in_sandbox(argv), check=False).returncode
    if code:
        verdict = Verdict(plan, violation=f"the run exited with {code}")
    else:
        verdict = msgspec.json.decode((directory / VERDICT).read_bytes(), type=Verdict)
    print_progress(f"seed {plan.seed}: {summary([verdict])}")
    if verdict.violation:
        print_progress(f"seed {plan.seed} FAILED: {verdict.violation}\n  logs are kept in {directory}")
    else:
        shutil.rmtree(directory)
    if results is not None:
        with results.open("ab") as file:
            file.write(msgspec.json.encode(verdict) + b"\n")
    return verdict


def summary(verdicts: list[Verdict]) -> str:
    counts = Counter[str]()
    for each in verdicts:
        counts.update({"seconds": round(each.seconds), "days": each.days, "procedures": len(each.procedures)})
        counts.update(
            {"messages": each.messages, "MiB of bodies": each.body_bytes >> 20} | each.counts | each.safeguards
        )
    return ", ".join(f"{count:,} {name}" for name, count in counts.items())


def choose_driver() -> None:
    """Build the TypeScript client once for all runs, unless the environment names another client's driver."""
    if driver.OTHER:
        return
    if npm.has_node() and all(map(npm.is_installed, npm.PROJECTS)):
        os.environ[driver.VARIABLE] = shlex.join(driver.command_of("typescript"))
    else:
        print_progress(f"without the TypeScript client, which needs Node.js {npm.NODE_MIN} and `make test-setup`")


def main() -> int:
    is_production = "--production" in sys.argv
    arguments = production.parse() if is_production else parse()
    if why := obstacle() or next(filter(None, map(missing_history, RELEASES.values())), None):
        print_progress(f"skipped: {why}")
        return SKIPPED
    if is_production:
        return production.main(arguments)
    choose_driver()

    def run(seed: int, preferred: list[str]) -> Verdict:
        return one(plan_of(seed, preferred, arguments), arguments.results)

    with ThreadPoolExecutor(arguments.jobs) as pool:
        verdicts = list(pool.map(lambda seed: run(seed, arguments.prefer), arguments.seeds))
    verdicts = completed(verdicts, run)
    performed = Counter(name for each in verdicts for name in each.procedures)
    requests = sum((Counter(each.requests) for each in verdicts), Counter())
    failed = [str(each.plan.seed) for each in verdicts if each.violation]
    never = untriggered(verdicts) + unperformed(verdicts)
    lines = [
        summary(verdicts),
        f"requests: {', '.join(f'{count:,} {name}' for name, count in requests.most_common())}",
        f"procedures: {', '.join(f'{count} {name}' for name, count in performed.most_common())}",
        f"not drawn: {', '.join(name for name in PROCEDURES if name not in performed) or 'none'}",
        *([f"failed seeds: {','.join(failed)}"] if failed else []),
        *([f"FAILED: the campaign had no {', '.join(never)}"] if never else []),
        f"lifetime: {len(verdicts) - len(failed)} passed, {len(failed)} failed",
    ]
    sys.stdout.writelines(f"{line}\n" for line in lines)
    return 1 if failed or never else 0


if __name__ == "__main__":
    sys.exit(main())
