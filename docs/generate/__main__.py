"""Rewrite every generated page."""

from docs.generate.pages import DIRECTORY, PAGES, render

for name in PAGES:
    (DIRECTORY / name).write_text(render(name), encoding="utf-8")
