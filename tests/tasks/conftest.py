"""Fixtures for the two kinds of workflow."""

import pytest

from trimaran import AccessDenied
from trimaran.tasks.workflows import upload


@pytest.fixture
def without_record(monkeypatch):
    """Reject uploads as for a key that may not send to every queue, so that the fallback engine runs the workflows."""

    async def reject(app, *arguments):
        monkeypatch.setattr(app, "workflow_fallback", True)
        raise AccessDenied(403, {"type": "urn:trimaran:forbidden"})

    monkeypatch.setattr(upload, "_upload_part", reject)


@pytest.fixture(params=[True, False], ids=["with record", "without record"])
def has_record(request):
    if not request.param:
        request.getfixturevalue("without_record")
    return request.param
