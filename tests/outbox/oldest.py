"""The oldest SQLAlchemy that the outbox supports. `make test-setup` installs it beside the locked one."""

import sys
from pathlib import Path

VERSION = "2.0.0"
SHA256 = "192210daec1062e93fcc732de0c602c4b58097257c56874baa6e491849e82ceb"
"""That of the wheel for any platform."""
PLACE = Path(sys.prefix, f"sqlalchemy-{VERSION}")
