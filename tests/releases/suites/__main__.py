"""Run the last two releases' own tests against the working tree. Arguments after `--` go to pytest."""

import argparse
import fcntl
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.programs import HOME, REQUIRE_VARIABLE
from tests.releases.checkout import RELEASES, REPOSITORY, missing_history
from tests.releases.suites.exceptions import TESTED, Exceptions, covers, functions_in, mistakes
from tests.releases.suites.quick import is_distinct
from tests.releases.suites.tree import build

TREES = Path(sys.prefix, "release-tests")
PYTEST = (
    *(sys.executable, "-m", "pytest", "--quiet", "--tb=short", "-rfEs", "--continue-on-collection-errors"),
    *("--dist=loadfile", "-p", "tests.releases.suites.plugin", "tests/releases/suites/check_product.py"),
)
ADVICE = """Tests of release {release} fail. Their files are in {tree}.
- If a program could notice the difference, restore the behaviour.
- If the old result was wrong or unsafe, add the test to tests/releases/intended.toml. Remove one that passes.
- If a fixture no longer fits the product, adapt it: see tests/releases/suites/fixtures.toml.
- If the test checks a private name or a wording, add it to tests/releases/suites/left_out.toml.
"""


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def run(release: str, arguments: list[str]) -> bool:
    """Run pytest in a release's tree, and return whether it passed."""
    environment = os.environ | {
        "PATH": os.pathsep.join((os.path.dirname(sys.executable), str(HOME / "bin"), os.environ["PATH"])),
        "SSL_CERT_FILE": os.devnull,  # as in conftest.py, which is loaded after the plugin
        "MYPYPATH": str(REPOSITORY),
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    if code := subprocess.call([*PYTEST, *arguments], cwd=TREES / release, env=environment):
        say(ADVICE.format(release=release, tree=TREES / release))
    return code == 0


def select(release: str, functions: list[str], paths: list[str]) -> list[str]:
    """Return the functions below `paths` that are not left out, and print the numbers."""
    names, exceptions = [path.removeprefix("tests/").rstrip("/") for path in paths], Exceptions(release)
    wanted = [test for test in functions if not names or covers(names, test)]
    kinds = {test: exceptions.left_out_as(test) for test in wanted}
    counts = Counter(kinds.values())
    left_out = ", ".join(f"{count} {kind}" for kind, count in counts.most_common() if kind)
    say(f"==> release {release}: {counts[None]} test functions; left out: {left_out or 'none'}")
    return [test for test in wanted if not kinds[test]]


def main(argv: list[str]) -> int | str:
    parser = argparse.ArgumentParser(prog="python -m tests.releases.suites", description=__doc__)
    parser.add_argument("paths", nargs="*", help="folders, files or functions of the release, such as tests/push")
    parser.add_argument("--release", choices=TESTED, help="only this release")
    parser.add_argument("--quick", action="store_true", help="only the part that CI runs")
    end = argv.index("--") if "--" in argv else len(argv)
    options = parser.parse_args(argv[:end])

    for release in TESTED:
        if reason := missing_history(RELEASES[release]):
            say(reason)
            return int(os.environ.get(REQUIRE_VARIABLE, "") not in ("", "0"))
        build(RELEASES[release], TREES / release)
    functions = {release: functions_in(TREES / release) for release in TESTED}
    if found := mistakes(functions):
        return "\n".join(found)

    results = []
    for release in [options.release] if options.release else TESTED:
        tests = select(release, functions[release], options.paths)
        if options.quick:
            later = [REPOSITORY, *(TREES / each for each in TESTED[TESTED.index(release) + 1 :])]
            targets = [test for test in tests if is_distinct(test, TREES / release, later)]
            say(f"==> {len(targets)} of them have been edited or deleted since, or run samples")
        else:  # whole files, because some import their tests
            targets = [*dict.fromkeys(test if test in options.paths else test.partition("::")[0] for test in tests)]
        if targets:
            results.append(run(release, [*targets, *["--affordable"] * options.quick, *argv[end + 1 :]]))
    return int(not all(results)) if results else "No test is selected: check the paths, and left_out.toml."


if __name__ == "__main__":
    TREES.mkdir(exist_ok=True)
    with (TREES / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # each run rebuilds the trees
        sys.exit(main(sys.argv[1:]))
