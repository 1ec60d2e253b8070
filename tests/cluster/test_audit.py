"""The audit log survives a restart, a torn line and a full disk, and its size is bounded."""

from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from trimaran.cluster import audit
from trimaran.cluster.audit import AuditLog, ChangeRecord


def record(number: int) -> ChangeRecord:
    return ChangeRecord(number, "n1", "", "127.0.0.1", "delete queue", "jobs", 204)


def test_audit_log_survives_a_restart_with_a_torn_last_line(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    AuditLog(path).append([record(1), record(2)])
    path.write_bytes(path.read_bytes() + b'{"at_ms":3,"no')
    again = AuditLog(path)
    assert again.latest(10) == [record(2), record(1)]
    assert again.latest(1) == [record(2)]
    again.append([record(4)])
    assert AuditLog(path).latest(10) == [record(4), record(2), record(1)]
    assert path.stat().st_mode & 0o77 == 0, "others do not read it"


def test_audit_log_rotates_a_large_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 300)
    log = AuditLog(tmp_path / "audit.log")
    for number in range(100):
        log.append([record(number)])
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 1000
    assert {path.name for path in tmp_path.iterdir()} <= {"audit.log", "audit.old"}
    assert log.latest(1) == [record(99)]


def test_audit_write_error_is_logged_and_the_record_kept_in_memory(tmp_path: Path) -> None:
    log = AuditLog(tmp_path / "none" / "audit.log")
    with capture_logs() as logged:
        log.append([record(1)])
    assert [line["log_level"] for line in logged] == ["error"]
    assert log.latest(9) == [record(1)]
