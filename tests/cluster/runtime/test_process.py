"""The set-up that all processes of a node share."""

from __future__ import annotations

import io
import json
import sys

import pytest
import structlog

from trimaran.cluster.runtime.process import configure_logging


class Unbuffered(io.StringIO):
    """Stderr with PYTHONUNBUFFERED, as in containers: every write goes out immediately."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[str] = []

    def write(self, text: str) -> int:
        self.writes.append(text)
        return len(text)


def test_log_line_is_a_single_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node's processes share stderr, so a line that is written in two parts could interleave with others."""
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
