"""The oldest Celery that the kombu transport supports. `make test-setup` installs it beside the locked one."""

import sys
from pathlib import Path

VERSION = "5.4.0"
KOMBU_VERSION = "5.3.4"
WHEELS = {
    f"celery=={VERSION}": "369631eb580cf8c51a82721ec538684994f8277637edde2dfc0dacd73ed97f64",
    f"kombu=={KOMBU_VERSION}": "63bb093fc9bb80cfb3a0972336a5cec1fa7ac5f9ef7e8237c6bf8dda9469313e",
    "redis==5.2.1": "ee7e1056b9aea0f04c6c2ed59452947f34c4940ee025f5dd83e6a6418b6989e4",
}
"""The SHA-256 of each wheel. This Celery allows no older kombu, and not the locked redis-py."""
PLACE = Path(sys.prefix, f"celery-{VERSION}")
