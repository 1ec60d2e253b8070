"""The alerts fire when they should, and only then; and what they look at is measured."""

import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.deploy import promtool
from tests.deploy.alert_scenarios import STORIES, Story

ROOT = Path(__file__).parents[2]
RULES = ROOT / "api" / "monitoring" / "trimaran-alerts.yml"
GROUPS: list[dict[str, Any]] = yaml.safe_load(RULES.read_text())["groups"]
ALERTS: dict[str, dict[str, Any]] = {rule["alert"]: rule for group in GROUPS for rule in group["rules"]}


def test_every_alert_has_a_story_in_which_it_fires_and_one_in_which_it_does_not() -> None:
    tried = {(name, bool(labels)) for story in STORIES for (_, name), labels in story.fires.items()}
    assert tried == {(name, fires) for name in ALERTS for fires in (True, False)}
    assert all(alert["annotations"].keys() == {"summary", "action"} for alert in ALERTS.values())


def test_what_they_look_at_is_measured() -> None:
    """`test_every_name_is_documented_and_every_documented_name_is_told` holds the same list against what is told."""
    page = (ROOT / "docs" / "operations.md").read_text()
    measured = set(re.findall(r"^\| `(trimaran_\w+)` \|", page, re.MULTILINE))
    named = {name for alert in ALERTS.values() for name in re.findall(r"\btrimaran_\w+", alert["expr"])}
    assert {name.removesuffix("_bucket") for name in named} <= measured


def test_they_fire_when_they_should(tmp_path: Path) -> None:
    tool = promtool.need()
    subprocess.run([tool, "check", "rules", RULES], capture_output=True, check=True)
    bare = [{"name": "bare", "rules": [{**alert, "annotations": {}} for alert in ALERTS.values()]}]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": bare}))
    files = {step: tmp_path / f"{step}.yml" for step in {story.step for story in STORIES}}
    for step, file in files.items():
        tests = [_test(story) for story in STORIES if story.step == step]
        file.write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "evaluation_interval": step, "tests": tests}))
    done = subprocess.run([tool, "test", "rules", *files.values()], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout


def _test(story: Story) -> dict[str, Any]:
    """The story as promtool reads it."""
    return {
        "name": story.name,
        "interval": story.step,
        "input_series": [{"series": series, "values": values} for series, values in story.measured.items()],
        "alert_rule_test": [
            {
                "eval_time": when,
                "alertname": name,
                "exp_alerts": [
                    {"exp_labels": {"job": "trimaran", **ALERTS[name]["labels"], **labels}} for labels in expected
                ],
            }
            for (when, name), expected in story.fires.items()
        ],
    }
