"""A node whose access checks run on a stepped clock."""

from datetime import datetime
from types import SimpleNamespace

import pytest

from tests.access.fakes import Clock, Node
from trimaran.api.access import (
    audit,
    authentication,
    checks,
    first_key,
    key_cache,
    key_usage,
    reset,
    rights,
    sign_ins,
    signing_keys,
)
from trimaran.api.gateway import submitter


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in (audit, first_key, key_cache, key_usage, reset, rights, sign_ins, signing_keys, submitter):
        monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(module, "asyncio", clock, raising=False)
    calendar = SimpleNamespace(now=lambda zone: datetime.fromtimestamp(clock.time(), zone))
    monkeypatch.setattr(authentication, "datetime", calendar)
    return clock


@pytest.fixture
def node(clock, tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "peer_uid", lambda _: 0)  # a fake request has no socket
    return Node(tmp_path)
