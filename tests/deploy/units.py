"""Reads the systemd units, and compares a traced process with what a unit's sandbox allows."""

import re
import shlex
import subprocess
from collections import defaultdict
from functools import cache
from pathlib import Path

UNITS = Path(__file__).parents[2] / "deploy" / "systemd"
_ALWAYS_WRITABLE = ("/dev/null", "/dev/shm/", "/proc/self/fd/")  # the last reopens a file that is already open


def settings(unit: str) -> dict[str, list[str]]:
    """Return every value of each setting, in order."""
    found = defaultdict(list)
    for name, value in re.findall(r"^(\w+)=(.*)$", (UNITS / unit).read_text().replace("\\\n", " "), re.MULTILINE):
        found[name].append(value)
    return found


def command(unit: str, environment_file: dict[str, str]) -> list[str]:
    """Return `ExecStart` as systemd expands it: ${NAME} stays one word, and $NAME is split."""
    given = settings(unit)
    variables = dict(pair.split("=", 1) for line in given["Environment"] for pair in shlex.split(line))
    variables |= environment_file
    expansions = {f"${{{name}}}": [value] for name, value in variables.items()}
    expansions |= {f"${name}": value.split() for name, value in variables.items()}
    return [each for word in shlex.split(given["ExecStart"][0]) for each in expansions.get(word, [word])]


@cache
def _system_calls(name: str) -> frozenset[str]:
    """Expand a group such as @system-service."""
    if not name.startswith("@"):
        return frozenset([name])
    listed = subprocess.run(["systemd-analyze", "syscall-filter", name], capture_output=True, text=True, check=True)
    members = re.findall(r"^ +([@\w-]+)$", listed.stdout, re.MULTILINE)
    return frozenset().union(*map(_system_calls, members))


def traced(trace: Path) -> tuple[str, ...]:
    """Return the command prefix that records the system calls of a process and its children."""
    return ("env", "PYTHONDONTWRITEBYTECODE=1", "strace", "--follow-forks", "--quiet=all", "--output", str(trace))


def violations(unit: str, trace: str, *writable: Path) -> set[str]:
    """Return everything in a trace that the unit's sandbox would refuse."""
    given, allowed = settings(unit), set()
    for line in given["SystemCallFilter"]:
        calls = frozenset().union(*map(_system_calls, line.removeprefix("~").split()))
        allowed = allowed - calls if line.startswith("~") else allowed | calls
    used = set(re.findall(r"^\d+ +(\w+)\(", trace, re.MULTILINE))
    assert {"execve", "socket"} <= used
    families = set(re.findall(r" socket(?:pair)?\((AF_\w+)", trace))
    written = re.findall(r'openat\(AT_FDCWD, "([^"]+)", O_(?:WRONLY|RDWR)', trace)
    written += re.findall(r' mkdir(?:at)?\((?:AT_FDCWD, )?"([^"]+)"', trace)
    return {
        *(used - allowed),
        *(families - set(given["RestrictAddressFamilies"][0].split())),
        *(path for path in written if not path.startswith((*map(str, writable), *_ALWAYS_WRITABLE))),
        # MemoryDenyWriteExecute
        *re.findall(r"mmap\(.*PROT_WRITE\|PROT_EXEC|mprotect\(.*PROT_EXEC", trace),
    }
