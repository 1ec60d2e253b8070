"""Record the surfaces of new releases, and those whose probe has changed: python -m tests.releases.surface"""

import asyncio
import itertools
import sys
import tempfile
from pathlib import Path

from tests.releases.checkout import RELEASES
from tests.releases.surface import recorded
from tests.releases.surface.check import PARTS

if __name__ == "__main__":
    for release, part in itertools.product([*RELEASES][-1:], PARTS):
        if not recorded.is_current(release, part):
            with tempfile.TemporaryDirectory() as scratch:
                asyncio.run(recorded.record(release, part, Path(scratch)))
            sys.stdout.write(f"Wrote {part} to {recorded.path_of(release)}\n")
