"""Arranges and describes one page of a workflow's steps, for the console and for `trimaran workflows`."""

from typing import NamedTuple

from trimaran.api.responses import WorkflowContainerOut, WorkflowStepOut, WorkflowStepsOut

INDENTS_MAX = 8
"""The maximum number of nesting levels that are drawn as indents. A deeper row shows its depth as text."""


class Row(NamedTuple):
    """One row of the outline: either a step, or a container (a chain or a group).

    `enclosing` lists the kind ("chain", "group" or "continuation") of each level around the row, outermost first. If
    there are more than `INDENTS_MAX` levels, the outermost ones are left out.
    """

    node: int
    step: WorkflowStepOut | None
    container: WorkflowContainerOut | None
    depth: int
    enclosing: list[str]


def outline(page: WorkflowStepsOut) -> list[Row]:
    """Return a row for each step and each container on the page. A continuation follows the step that it replaces."""
    steps = {each["node"]: each for each in page["steps"]}
    containers = {each["node"]: each for each in page["containers"]}
    continued = {each["continued_at"]: node for node, each in steps.items() if "continued_at" in each}
    paths: dict[int, list[int]] = {}  # the nodes from the outermost level down to each node
    enclosing: list[int] = []
    for node in sorted(steps.keys() | containers.keys()):
        while enclosing and containers[enclosing[-1]]["last_node"] < node:
            enclosing.pop()
        parent = continued.get(node, enclosing[-1] if enclosing else None)
        paths[node] = [node] if parent is None else [*paths[parent], node]
        if node in containers:
            enclosing.append(node)
    rows = []
    for *outer, node in sorted(paths.values()):
        kinds = [containers[each]["kind"] if each in containers else "continuation" for each in outer[-INDENTS_MAX:]]
        rows.append(Row(node, steps.get(node), containers.get(node), len(outer), kinds))
    return rows


def step_state(step: WorkflowStepOut) -> str:
    """Return a step's state in one word. That of an enqueued step comes from its message."""
    if "continued_at" in step:
        return "continued"
    if step["state"] != "enqueued":
        return step["state"]
    match step.get("message_state", "enqueued"):
        case "leased":
            return "running"
        case "delayed" if step.get("attempts") or "error" in step:
            return "retrying"
        case "delayed":
            return "waiting" if "signal" in step else "scheduled"
        case state:
            return state


def awaited_signal(step: WorkflowStepOut) -> str:
    """Return the name of the signal that a step waits for now, or an empty string."""
    return step.get("signal", "") if (step["state"], step_state(step)) == ("enqueued", "waiting") else ""
