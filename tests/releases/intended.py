"""Reads `intended.toml`, the intended differences between a release and the working tree."""

import tomllib

from tests.releases.checkout import HERE

PARTS = ("commands", "settings", "errors", "python", "package", "http")
"""The parts of the public surface."""
TESTS = "tests"
"""The part whose differences are failing tests of the release."""


def entries(release, part):
    found = tomllib.loads((HERE / "intended.toml").read_text()).get(release, [])
    for entry in found:
        assert entry.get("reason"), f"intended.toml: {entry} needs a reason"
        assert entry.get("part") in (*PARTS, TESTS), f"intended.toml: {entry} needs a part, one of {(*PARTS, TESTS)}"
    return [entry for entry in found if entry["part"] == part]


def intended(release, part):
    """The names of the differences that are allowed in one part of a release."""
    return [name for entry in entries(release, part) for name in entry["differences"]]
