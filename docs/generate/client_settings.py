"""Generates the queue settings in `trimaran/client/options.py`, because the client does not import the server."""

import json
import re
from pathlib import Path
from typing import Literal, get_args, get_origin

from trimaran.storage.setting_declarations import Field, Setting
from trimaran.storage.settings import PARTS, SETTINGS, part_defaults

PATH = Path(__file__).parents[2] / "trimaran" / "client" / "options.py"
_GENERATED = re.compile(r"(?<=: do not edit ---\n).*(?=# --- end of the generated part)", re.DOTALL)
_TEMPLATE = '''

class Settings(TypedDict, total=False):
    """Queue settings, as in the HTTP API but with durations as seconds or `timedelta` and without the `_ms` suffix.

    A duration inside `backoff`, `rate` or `group_rate` may also be a text: `rate={{"messages": 5, "per": "1m"}}`.
    """

{fields}

DURATIONS = {{
{durations}}}
"""The settings that are durations. The HTTP API takes them in milliseconds, with the suffix `_ms`."""
NESTED_DEFAULTS: dict[str, dict[str, Any]] = {{
{parts}}}
"""The defaults of the fields of each setting that is an object. A response omits a field that has its default."""

'''


def render() -> str:
    """Return the source of the file, with its generated part up to date."""
    # Only the SQS API sets `sqs`.
    settings = {name: field for name, field in SETTINGS.items() if field.declared.section and name != "sqs"}
    generated = _TEMPLATE.format(
        fields="".join(f"    {name.removesuffix('_ms')}: {_type(name, field)}\n" for name, field in settings.items()),
        durations="".join(f'    "{name.removesuffix("_ms")}",\n' for name in settings if name.endswith("_ms")),
        parts="".join(f'    "{name}": {json.dumps(part_defaults(name))},\n' for name in PARTS),
    )
    before, after = _GENERATED.split(PATH.read_text(encoding="utf-8"))
    return before + generated + after


def _type(name: str, field: Field[Setting]) -> str:
    if name.endswith("_ms"):
        return "Duration"
    if field.compound:
        return "Mapping[str, Any] | None"
    if get_origin(field.type) is Literal:
        return f"Literal{json.dumps(get_args(field.type))}"
    return str(field.type) if get_args(field.type) else field.type.__name__


if __name__ == "__main__":  # a process of its own, because the pages import this file
    PATH.write_text(render(), encoding="utf-8")
