"""Tells whether this process runs in the container image, where some defaults and remedies differ."""

from __future__ import annotations

import os
from collections.abc import Mapping

VARIABLE = "TRIMARAN_IN_CONTAINER"


def in_container(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether the image's variable is set."""
    return environment.get(VARIABLE) == "true"
