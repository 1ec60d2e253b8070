"""Print the error types of the native API with their statuses: the table of refusals, and those that handlers raise."""

import importlib
import json
import re
import sys
from pathlib import Path

api = importlib.import_module("trimaran.api" if sys.argv[1].startswith("trimaran.") else "api")
root = Path(api.__file__).parent
[path] = root.rglob("problem.py")
problem = importlib.import_module(".".join([api.__name__, *path.relative_to(root).with_suffix("").parts]))

errors = {(name.replace("_", "-"), status) for name, (status, *_) in problem.REFUSALS.items()}
for path in root.rglob("*.py"):
    errors |= {
        (name, int(status)) for status, name in re.findall(r'Problem\(\s*(\d+),\s*"([a-z-]+)"', path.read_text())
    }
surface = {f"error type {name} ({status})": {} for name, status in sorted(errors)}
json.dump([surface for _ in json.load(sys.stdin)], sys.stdout)
