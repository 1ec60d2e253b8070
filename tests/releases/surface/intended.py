"""Hold the differences that were found against those that `intended.toml` allows."""

import re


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
            "docs/reference/upgrade-notes.md.",
        ]
    if stale:
        lines += [f"These no longer differ from {release}; remove them from tests/releases/intended.toml:", *stale]
    return "\n".join(lines)
