from types import SimpleNamespace

import pytest

from tests.api.conftest import always_read, node
from trimaran.api.gateway import taskless

__all__ = ["always_read", "node"]


@pytest.fixture(autouse=True)
def whole_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """The end of a time slice splits a batch, and depends on the machine's load."""
    monkeypatch.setattr(taskless, "time_slice", SimpleNamespace(is_used_up=lambda: False))
