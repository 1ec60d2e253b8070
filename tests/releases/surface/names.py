"""Collects the names that the working tree provides, and selects those that its manual shows.

A name with the aspect `shown as` counts as documented only if that word stands in the manual as code. `shown in` limits
the search to the sections with that heading. All other names come from the generated reference, or are public as a set.
"""

import ast
import json
import lzma
import re
import tomllib
from functools import cache
from pathlib import Path

import yaml

from tests.releases.surface import openapi, outputs, python, reference

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
LITERALS = [
    # The form of the name, the string literals that qualify, their files, and the heading that shows them
    ("{}", r"TRIMARAN_[A-Z_]+", ["api/**/*.py", "trimaran/**/*.py"], None),
    ("transport option {}", r"[a-z]+(_[a-z]+)+|key", ["trimaran/**/kombu*.py"], "Transport options"),
    ('OPTIONS["{}"]', r"(?!TASKS|OPTIONS)[A-Z_]+", ["trimaran/**/django*.py"], "Options"),
]
"""The names that no declaration lists. Each is taken to work while the source has it as a string."""


def provided():
    surface = {}
    probes = (reference.names, python.names, openapi.names, outputs.names, _literals, _deployment)
    for name, aspects in (found for probe in probes for found in probe()):
        surface[name] = surface.get(name, {}) | aspects
    return json.loads(json.dumps(surface))  # as if it had been frozen


def documented(surface):
    return {
        name: {aspect: value for aspect, value in aspects.items() if not aspect.startswith("shown ")}
        for name, aspects in surface.items()
        if "shown as" not in aspects or aspects["shown as"] in _shown_words(aspects.get("shown in"))
    }


def frozen():
    """Return the last release's version, and its documented names."""
    [path] = HERE.glob("*.json.xz")
    return path.name.removesuffix(".json.xz"), json.loads(lzma.decompress(path.read_bytes()))


@cache
def _shown_words(heading):
    """Return the words in the manual's code and headings, and also the forms `call(` and `module.name`."""
    pages = [ROOT / "README.md", *(page for page in ROOT.glob("docs/**/*.md") if page.parent.name != "internals")]
    text = "\n".join(page.read_text() for page in pages)
    if heading:
        section = rf"^(#{{2,3}}) {heading}\n(.*?)(?=^(?!\1#)#{{2,}} |\Z)"
        text = "\n".join(body for _, body in re.findall(section, text, re.MULTILINE | re.DOTALL))
        assert text, f"the manual has no heading {heading!r}: correct it in {__file__}"
    code = " ".join(re.findall(r"```(?s:.*?)```|`[^`]+`|^#+ .*", text, re.MULTILINE))
    imports = re.findall(r"from (trimaran[\w.]*) import (.*)", code)
    imported = {f"{module}.{name}" for module, listed in imports for name in listed.split(", ")}
    words = (re.findall(word, code) for word in (r"[\w-]+", r"trimaran[\w.]+", r"(?<!class )\b\w+\("))
    return imported.union(*words)


@cache
def _strings(path):
    constants = (node.value for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Constant))
    return [value for value in constants if isinstance(value, str)]


def _literals():
    for form, pattern, files, heading in LITERALS:
        strings = {string for glob in files for path in ROOT.glob(glob) for string in _strings(path)}
        for word in filter(re.compile(pattern).fullmatch, strings):
            yield form.format(word), {"shown as": word, "shown in": heading}


def _deployment():
    for extra in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]:
        yield f"trimaran[{extra}]", {"shown as": extra, "shown in": "Choose the extras"}
    for alert in re.findall(r"alert: (\w+)", (ROOT / "api/monitoring/trimaran-alerts.yml").read_text()):
        yield alert, {"shown as": alert}
    # The manual refers to this file for the list of the chart's values.
    yield from _chart_values(".Values", yaml.safe_load((ROOT / "deploy/helm/trimaran/values.yaml").read_text()))
    # Workers and relays need other programs to run, so only the manual lists their metrics.
    page = (ROOT / "docs/reference/python-details.md").read_text()
    for metric, labels in re.findall(r"^\| `(trimaran_(?:worker|outbox)_\w+)(.*?)`", page, re.MULTILINE):
        yield metric, {"provides": re.findall(r"\w+", labels)}


def _chart_values(name, value):
    has_members = isinstance(value, dict)
    yield name, {} if has_members else {"default": value}
    for key in value if has_members else ():
        yield from _chart_values(f"{name}.{key}", value[key])
