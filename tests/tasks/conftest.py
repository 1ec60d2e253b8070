"""Fixtures for the two kinds of workflow."""

import pytest

from trimaran import Conflict
from trimaran.tasks.workflows import upload


@pytest.fixture
def without_record(monkeypatch):
    """Reject uploads as a cluster at level 8 does, so that workflows are enqueued as in release 0.2.0."""

    async def reject(*arguments):
        raise Conflict(409, {"type": "urn:trimaran:upgrade-not-finished"})

    monkeypatch.setattr(upload, "_upload_part", reject)


@pytest.fixture(params=[True, False], ids=["with record", "without record"])
def has_record(request):
    if not request.param:
        request.getfixturevalue("without_record")
    return request.param
