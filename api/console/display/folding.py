"""Folds repeated problems and long histories, so that they do not push the rest of a page off the screen."""

from collections import Counter
from typing import Any, NamedTuple

from trimaran.api.responses import ProblemFoundOut

NAMED = 4
"""The number of queues that a folded problem names."""
HEAD = 3
"""The number of events that stay visible at the start of a history."""
TAIL = 4
"""The number of events that stay visible at its end."""
FOLDED_MIN = 3
"""The fewest events that are worth folding."""
KINDS_MAX = 3
_TITLES = {
    "queue-waits": ("queues have a backlog", "/console/queues?only=busy&sort=oldest&down=1"),
    "dead-letters": ("queues hold dead letters", "/console/dead-letters"),
    "queue-full": ("queues are full and refuse messages", "/console/queues?only=busy&sort=ready&down=1"),
    "no-dead-letter-queue": ("queues name a dead-letter queue that does not exist", ""),
    "group-blocked": ("queues have a blocked FIFO group", ""),
    "message-failing": ("queues have a message that keeps failing", ""),
    "message-overdue": ("queues have a message that does not finish", ""),
    "lease-old": ("queues have an old lease", ""),
    "messages-lost": ("queues are losing messages", ""),
    "queue-throttled": ("queues are throttled", "/console/queues?only=throttled"),
    "backlog-expected": ("queues have an expected backlog", "/console/queues?only=busy&sort=oldest&down=1"),
    "losses-expected": ("queues have expected losses", ""),
    "schedule-skipping": ("schedules skip their runs", "/console/schedules"),
    "push-slowed": ("queues have a slowed push target", ""),
    "push-failing": ("queues have a failing push target", ""),
    "schedule-failing": ("schedules are failing", "/console/schedules"),
}
"""By problem code: the title of a fold, and the page that lists all its queues or schedules."""


class Fold(NamedTuple):
    """Problems of one kind. A single problem has no `title`. `unlisted` more of them exist than the API returned."""

    problems: list[ProblemFoundOut]
    unlisted: int = 0
    title: str = ""
    names: str = ""
    link: str = ""


def fold_problems(problems: list[ProblemFoundOut], more: dict[str, int]) -> list[Fold]:
    """Group the problems of queues and schedules by code and severity, in their order. Others are never folded."""
    groups: dict[object, list[ProblemFoundOut]] = {}
    for index, found in enumerate(problems):
        groups.setdefault((found["code"], found["severity"]) if found["code"] in _TITLES else index, []).append(found)
    last = {group[0]["code"]: group for group in groups.values()}
    folds = []
    for group in groups.values():
        code = group[0]["code"]
        unlisted = more.get(code, 0) if last[code] is group else 0
        names = list(dict.fromkeys(found.get("schedule") or found.get("queue", "") for found in group))
        if len(names) == 1:
            folds += [Fold([found], unlisted if found is group[-1] else 0) for found in group]
        else:
            (title, link) = _TITLES[code]
            count = len(names) + unlisted
            named = ", ".join(names[:NAMED]) + (", …" if count > NAMED else "")
            folds.append(Fold(group, unlisted, f"{count:,} {title}", named, link))
    return folds


class Timeline(NamedTuple):
    """A history with its middle folded. `summary` counts the most frequent kinds of folded events."""

    head: list[dict[str, Any]]
    folded: list[dict[str, Any]]
    tail: list[dict[str, Any]]
    summary: list[tuple[str, int]]


def fold_events(events: list[dict[str, Any]]) -> Timeline:
    """Fold the middle of a long history. Each event's `label` is its text without ids and numbers."""
    if len(events) < HEAD + FOLDED_MIN + TAIL:
        return Timeline(events, [], [], [])
    folded = events[HEAD:-TAIL]
    kinds = Counter(event["label"] for event in folded).most_common(KINDS_MAX)
    return Timeline(events[:HEAD], folded, events[-TAIL:], kinds)
