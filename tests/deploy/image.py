"""The entry point and the variables that the Dockerfile gives every container."""

import json
import re
import shlex
from pathlib import Path

DOCKERFILE = (Path(__file__).parents[2] / "deploy" / "compose" / "Dockerfile").read_text()
ENTRYPOINT: list[str] = json.loads(re.findall(r"^ENTRYPOINT (.*)$", DOCKERFILE, re.MULTILINE)[-1])
VARIABLES: dict[str, str] = dict(
    pair.split("=", 1) for line in re.findall(r"^ENV (.*)$", DOCKERFILE, re.MULTILINE) for pair in shlex.split(line)
)
