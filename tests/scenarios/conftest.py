from __future__ import annotations

import pytest

from tests.scenarios.driver import LANGUAGES, command_of


@pytest.fixture(params=LANGUAGES)
def command(request: pytest.FixtureRequest) -> list[str]:
    return command_of(request.param)


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> str:
    """A name that no other test uses."""
    return "".join(filter(str.isalnum, request.node.name))[-70:]
