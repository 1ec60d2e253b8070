"""The client of the last release works with this server. Until the first release it is an earlier state of the client.

When this fails, mend the server: the archive is frozen anew only at a release.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.client.release.__main__ import LAST, freeze
from trimaran.testing import node


def tell_story(archive: Path) -> None:
    with node() as client:
        environment = {**os.environ, "TRIMARAN_URL": client.url}
        said = subprocess.check_output([sys.executable, archive], env=environment, text=True, timeout=120)
    assert Path(said.strip()).is_relative_to(archive), "it was the frozen client, and not the installed one"


def test_the_client_of_the_last_release_works_with_this_server() -> None:
    tell_story(LAST)


def test_this_client_can_be_frozen_for_the_next(tmp_path: Path) -> None:
    tell_story(freeze(tmp_path / "next.pyz"))
