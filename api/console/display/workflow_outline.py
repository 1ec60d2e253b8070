"""Arrange a page of a workflow's nodes as an outline, in which chains and groups enclose their members."""

from __future__ import annotations

from typing import NamedTuple

from trimaran.api.responses import WorkflowContainerOut, WorkflowStepOut, WorkflowStepsOut

INDENTS_MAX = 8
"""The maximum number of nesting levels that are drawn as indents. A deeper row shows its depth as text."""


class Row(NamedTuple):
    """One row of the outline: either a step, or a container (a chain or a group).

    `enclosing` has the kinds of the containers around the row, outermost first. It has at most the innermost
    `INDENTS_MAX`.
    """

    node: int
    step: WorkflowStepOut | None
    container: WorkflowContainerOut | None
    depth: int
    enclosing: list[str]


def outline(page: WorkflowStepsOut) -> list[Row]:
    """Return a row for each node of the page, in the order of their numbers."""
    steps = {each["node"]: each for each in page["steps"]}
    containers = {each["node"]: each for each in page.get("containers", [])}
    rows = []
    enclosing: list[WorkflowContainerOut] = []
    for node in sorted(steps.keys() | containers.keys()):
        while enclosing and enclosing[-1]["last_node"] < node:
            enclosing.pop()
        kinds: list[str] = [each["kind"] for each in enclosing[-INDENTS_MAX:]]
        rows.append(Row(node, steps.get(node), containers.get(node), len(enclosing), kinds))
        if node in containers:
            enclosing.append(containers[node])
    return rows
