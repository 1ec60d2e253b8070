"""Fixtures for pytest, which finds them wherever this package is installed.

Every run of pytest imports this module, so the client and the node are imported only when a test asks for them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from trimaran.tasks import App
    from trimaran.testing import TestClient


@pytest.fixture
def trimaran_app() -> App | None:
    """The application whose tasks run beside `trimaran_client`: override this fixture to return yours."""
    return None


@pytest.fixture
def trimaran_client(trimaran_app: App | None, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    """A client of an empty cluster in this process. Clients that the test makes without a URL find it, too."""
    from trimaran.testing import InMemoryCluster

    monkeypatch.delenv("TRIMARAN_KEY", raising=False)
    with InMemoryCluster(trimaran_app) as client:
        monkeypatch.setenv("TRIMARAN_URL", client.url)
        yield client
