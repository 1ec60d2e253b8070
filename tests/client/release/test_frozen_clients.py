"""The frozen client of every release works with this server. That of 0.1.0 is a state from shortly before the release.

When this fails, fix the server: an archive never changes.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.client.release.__main__ import HERE, freeze
from trimaran.testing import node

pytestmark = pytest.mark.slow

ARCHIVES = sorted(HERE.glob("*.pyz"))


def tell_story(archive: Path) -> None:
    with node() as client:
        environment = {**os.environ, "TRIMARAN_URL": client.url}
        said = subprocess.check_output([sys.executable, archive], env=environment, text=True, timeout=120)
    assert Path(said.strip()).is_relative_to(archive), "it was the frozen client, and not the installed one"


@pytest.mark.parametrize(
    "archive",
    [*(pytest.param(archive, marks=pytest.mark.extended) for archive in ARCHIVES[:-1]), ARCHIVES[-1]],
    ids=lambda archive: archive.stem,
)
def test_frozen_client_works_with_this_server(archive: Path) -> None:
    tell_story(archive)


def test_this_client_can_be_frozen_for_the_next(tmp_path: Path) -> None:
    tell_story(freeze(tmp_path / "next.pyz"))
