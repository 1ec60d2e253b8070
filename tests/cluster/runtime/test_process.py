"""What the processes of a node have in common."""

from __future__ import annotations

import io
import json
import sys

import pytest
import structlog

from trimaran.cluster.runtime.process import configure_logging


class Unbuffered(io.StringIO):
    """Stderr as PYTHONUNBUFFERED has it, in containers: whatever is written goes out at once."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[str] = []

    def write(self, text: str) -> int:
        self.writes.append(text)
        return len(text)


def test_a_line_of_the_log_is_one_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """The processes of a node share its stderr: what is written in two parts gets into the others' lines."""
    monkeypatch.setattr(sys, "stderr", stderr := Unbuffered())
    try:
        configure_logging("json", "info", node="n1")
        structlog.get_logger().info("leader", term=3)
    finally:
        structlog.reset_defaults()
        structlog.contextvars.clear_contextvars()
    (line,) = stderr.writes
    assert line.endswith("\n")
    assert json.loads(line)["event"] == "leader"
