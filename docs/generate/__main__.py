"""Rewrite every generated file."""

from docs.generate import responses
from docs.generate.pages import DIRECTORY, PAGES, render

responses.FILE.write_text(responses.render(), encoding="utf-8")
for name in PAGES:
    (DIRECTORY / name).write_text(render(name), encoding="utf-8")
