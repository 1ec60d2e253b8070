"""Storage tests use the real disk, even if `tests.scratch` has put the other tests' directories in memory."""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    with TemporaryDirectory(prefix="trimaran-storage-") as directory:
        yield Path(directory)
