"""Rewrite every generated page, and the alert rules."""

from docs.generate import alerts
from docs.generate.pages import DIRECTORY, PAGES, render

for name in PAGES:
    (DIRECTORY / name).write_text(render(name), encoding="utf-8")
alerts.RULES.write_text(alerts.render(), encoding="utf-8")
