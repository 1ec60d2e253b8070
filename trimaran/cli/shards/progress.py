"""Starts a plan and follows it. The cluster carries it out, so no node and no command needs to stay up."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from trimaran.api.admin.shards.wording import describe_phase, describe_task
from trimaran.cli.terminal.client import Client, Refused, Unavailable
from trimaran.cli.terminal.output import print_stderr, printable

CHANGE_PATH = "/v1/shards/change"
POLL_S = 0.2
PROGRESS_S = 2.0
"""Minimum interval between progress lines of one task."""
REMINDER_S = 30.0
"""Interval at which an unchanged progress line is repeated."""
OUTAGE_S = 300.0
"""How long the nodes may fail to respond before a command gives up. That allows a reboot."""
CONTINUES = "Follow it with: trimaran shards wait. Stop it with: trimaran shards cancel."


def is_busy(change: dict[str, Any]) -> bool:
    """Whether a task is in progress or planned."""
    return bool(change["current"] or change["planned"])


def start(client: Client, plan: dict[str, Any]) -> dict[str, Any]:
    """Hand a plan to the cluster, and return its progress. Raises `Refused` and `Unavailable`.

    The request names the version of the map, so repeating it cannot start the plan twice.
    """
    body = {"version": plan["version"], "tasks": [step["task"] for step in plan["steps"]], "drained": plan["drained"]}
    outage = _Outage()
    while True:
        try:
            change: dict[str, Any] = client.request("PUT", CHANGE_PATH, body)
        except Unavailable as error:
            outage.endure(error, "The plan may have started. Check with: trimaran shards.")
        except Refused as refused:
            if outage.has_begun and refused.slug == "shard-change-conflict":
                raise Unavailable(
                    "a response was lost, and the shards have changed since, perhaps by this plan\n"
                    "Check with: trimaran shards."
                ) from refused
            raise
        else:
            return change
        time.sleep(POLL_S)


def follow(
    client: Client, steps: int = 0, timeout_s: int = 0, is_abandoned: Callable[[], bool] = lambda: False
) -> dict[str, Any] | None:
    """Print progress until the plan has ended, and return its final state, or None once `is_abandoned`.

    `steps` is the length of the plan, if it is known. Raises `Refused`, and `Unavailable` after a long outage or after
    `timeout_s`, unless that is 0.
    """
    began_s, outage, lines = time.monotonic(), _Outage(), _ProgressLines(steps)
    while not is_abandoned():
        try:
            change: dict[str, Any] = client.request("GET", CHANGE_PATH)
        except Unavailable as error:
            outage.endure(error, f"The change continues if the cluster is running. {CONTINUES}")
        else:
            if not is_busy(change):
                return change
            outage = _Outage()
            lines.show(change)
        if timeout_s and time.monotonic() - began_s > timeout_s:
            raise Unavailable(f"the change did not end within {timeout_s} s, and continues\n{CONTINUES}")
        time.sleep(POLL_S)
    return None


class _Outage:
    """A series of requests that no node has served."""

    def __init__(self) -> None:
        self.has_begun = False
        self._began_s = self._reported_s = 0.0

    def endure(self, error: Unavailable, remedy: str) -> None:
        """Report a failed request from time to time. Raises `Unavailable` once the outage has lasted too long."""
        now_s = time.monotonic()
        if not self.has_begun:
            self.has_begun, self._began_s, self._reported_s = True, now_s, now_s - REMINDER_S
        if now_s - self._began_s > OUTAGE_S:
            raise Unavailable(f"{error}\n{remedy}") from error
        if now_s - self._reported_s >= REMINDER_S:
            self._reported_s = now_s
            print_stderr(printable(f"waiting for the cluster to respond: {'; '.join(str(error).splitlines())}"))


class _ProgressLines:
    """Prints each task when it begins, and then how far it has come."""

    def __init__(self, steps: int) -> None:
        self._steps, self._task, self._state, self._reported_s = steps, "", "", 0.0

    def show(self, change: dict[str, Any]) -> None:
        current, planned, now_s = change["current"], change["planned"], time.monotonic()
        remaining = len(planned) + bool(current)
        self._steps = max(self._steps, remaining)
        task = describe_task(current["task"] if current else planned[0])
        state = describe_phase(current) if current else "waiting to begin"
        if task != self._task:
            self._task, self._state, self._reported_s = task, state if change["failure"] else "", now_s
            # A plan that has stopped has no remaining tasks from which to count.
            position = f"[{state}]" if change["failure"] else f"[{self._steps - remaining + 1}/{self._steps}]"
            print_stderr(printable(f"{position} {task}"))
        elif now_s - self._reported_s >= (REMINDER_S if state == self._state else PROGRESS_S):
            self._state, self._reported_s = state, now_s
            print_stderr(printable(f"      {state}"))
