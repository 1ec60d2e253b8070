"""Prints a plan, as text or JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from trimaran.cli.definitions.plan import Plan
from trimaran.cli.definitions.push import unset_variables
from trimaran.cli.definitions.writer import dotted
from trimaran.cli.terminal.output import print_json, print_line, print_stderr

NAMES_SHOWN_MAX = 5


def print_plan(plan: Plan, *, json: bool) -> None:
    """Print the changes to standard output, and the differences that they leave to standard error."""
    _print_as_json(plan) if json else _print_as_text(plan)
    defined = plan.file.resources
    paused = [each for each in defined if "paused" in plan.final[each] and "paused" not in defined[each]]
    _note("Not in the file, and kept without --prune", [dotted(each.table) for each in plan.extra])
    _note("Paused, which only paused = false ends", [dotted(each.table) for each in paused])
    unset = {name for fields in defined.values() for name in unset_variables(fields)}
    _note("Not set in the environment, so the current values are kept", unset)


def _print_as_text(plan: Plan) -> None:
    for change in plan.changes:
        print_line(f"{change.action} [{dotted(change.resource.table)}]")
        for line in change.lines:
            print_line(f"  {line}")
        if change.loss:
            print_line(f"  ! {change.loss.description}")
    counts = Counter(change.action for change in plan.changes)
    summary = f"{counts['create']:,} to create, {counts['update']:,} to update, {counts['delete']:,} to delete."
    print_line(summary if plan.changes else "No changes.")


def _print_as_json(plan: Plan) -> None:
    changes = [
        {
            "action": change.action,
            "kind": change.resource.kind,
            "table": dotted(change.resource.table),
            "lines": change.lines,
            "messages_dropped": change.loss.messages if change.loss else 0,
        }
        for change in plan.changes
    ]
    extra = sorted(dotted(each.table) for each in plan.extra)
    print_json({"changes": changes, "messages_dropped": plan.messages_dropped, "not_in_file": extra})


def _note(label: str, names: Collection[str]) -> None:
    if names:
        more = f" and {len(names) - NAMES_SHOWN_MAX:,} more" if len(names) > NAMES_SHOWN_MAX else ""
        print_stderr(f"{label}: {', '.join(sorted(names)[:NAMES_SHOWN_MAX])}{more}")
