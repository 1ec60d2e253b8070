"""Hooks for MkDocs that put `examples/` into the site, so that links to its files work there and in the repository."""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parents[2]
SUFFIXES = (".py", ".tf")
_LINK = re.compile(r"\]\(\.\./\.\./(examples/[\w/.]+)\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add each example's source. The suffix `.txt` makes a browser show it instead of downloading it."""
    for path in sorted((ROOT / "examples").rglob("*")):
        if path.suffix in SUFFIXES:
            files.append(File.generated(config, f"{path.relative_to(ROOT).as_posix()}.txt", abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Point a page's links to examples at those copies."""
    return _LINK.sub(r"](../\1.txt)", markdown)
