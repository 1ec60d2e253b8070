"""A pytest plugin that appends one field to the source of `QueueSettings`, before anything imports it."""

import ast
import importlib.util
import sys
from pathlib import Path

from trimaran.storage.levels import LEVEL_MAX

FIELD = f"""stand_in_ms: Annotated[
    int,
    Setting("Stand-in time", Section.RETENTION, {LEVEL_MAX}, (SECOND_MS, MINUTE_MS), allows_zero=True),
    Meta(description="What the stand-in does."),
] = 0"""

spec = importlib.util.find_spec("trimaran.storage.settings")
assert spec.name not in sys.modules
source = ast.parse(Path(spec.origin).read_text())
(settings,) = (node for node in source.body if getattr(node, "name", "") == "QueueSettings")
settings.body += ast.parse(FIELD).body
module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
exec(compile(source, spec.origin, "exec"), vars(module))
