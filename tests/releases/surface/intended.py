"""Hold the differences that were found against those that `intended.toml` allows."""

import re
import tomllib

from tests.releases.checkout import HERE

PARTS = ("commands", "settings", "errors", "python", "package", "http")


def intended(release, part):
    """The names of the differences that `intended.toml` allows in one part of a release's surface."""
    entries = tomllib.loads((HERE / "intended.toml").read_text()).get(release, [])
    for entry in entries:
        assert entry.get("reason"), f"intended.toml: {entry} needs a reason"
        assert entry.get("part") in PARTS, f"intended.toml: {entry} needs a part, one of {PARTS}"
    return [name for entry in entries if entry["part"] == part for name in entry["differences"]]


def complaint(release, found, allowed):
    """What is wrong and what to do about it; empty if exactly the allowed differences were found."""
    patterns = {name: re.compile(".*".join(map(re.escape, name.split("*")))) for name in allowed}
    broken = [
        f"  {name} -- {text}" for name, text in found.items() if not any(p.fullmatch(name) for p in patterns.values())
    ]
    stale = [f"  {name}" for name, pattern in patterns.items() if not any(map(pattern.fullmatch, found))]
    lines = []
    if broken:
        lines += [
            f"Programs written for release {release} would break:",
            *broken,
            "Restore each one, if need be as an undocumented alias; mark an HTTP field as LEGACY, or use the alias "
            "in tests/releases/surface/requests.py. Only if the old behaviour was wrong or unsafe, add the name before "
            "` -- ` to tests/releases/intended.toml with the reason, and the upgrade step to "
            "docs/reference/compatibility.md.",
        ]
    if stale:
        lines += [f"These no longer differ from {release}; remove them from tests/releases/intended.toml:", *stale]
    return "\n".join(lines)
