"""The oldest SQLAlchemy that the outbox supports. `make test-setup` installs it beside the locked one."""

import sys
from pathlib import Path

VERSION = "2.0.31"
SHA256 = "69f3e3c08867a8e4856e92d7afb618b95cdee18e0bc1647b77599722c9a28911"
"""That of the wheel for any platform."""
PLACE = Path(sys.prefix, f"sqlalchemy-{VERSION}")
