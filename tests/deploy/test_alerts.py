"""Each alert fires when it should and only then, uses metrics that exist, and has a runbook."""

import re
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml
from cyclopts import MissingArgumentError

from docs.generate import alerts
from tests import programs
from tests.deploy.alert_scenarios import SCENARIOS, Scenario
from trimaran.cli.main import _app

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
RULES = ROOT / "api" / "monitoring" / "trimaran-alerts.yml"
RUNBOOKS = "docs/troubleshooting/runbooks.md"
GROUPS: list[dict[str, Any]] = yaml.safe_load(RULES.read_text())["groups"]
ALERTS: dict[str, dict[str, Any]] = {rule["alert"]: rule for group in GROUPS for rule in group["rules"]}


def test_alert_rules_are_current() -> None:
    assert RULES.read_text().splitlines() == alerts.render().splitlines(), "run `make reference`"


def test_every_alert_has_a_firing_and_a_silent_scenario() -> None:
    tried = {(name, bool(labels)) for scenario in SCENARIOS for (_, name), labels in scenario.fires.items()}
    assert tried == {(name, fires) for name in ALERTS for fires in (True, False)}
    assert all(
        alert["annotations"].keys() == {"summary", "description", "action", "runbook"} for alert in ALERTS.values()
    )


def test_alerts_use_only_documented_metrics() -> None:
    """The documented list is generated from the exported metrics."""
    page = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    measured = set(re.findall(r"^\| `(trimaran_\w+)` \|", page, re.MULTILINE))
    named = {name for alert in ALERTS.values() for name in re.findall(r"\btrimaran_\w+", alert["expr"])}
    assert {name.removesuffix("_bucket") for name in named} <= measured


def test_alerts_never_combine_the_clusters_of_two_namespaces() -> None:
    for name, alert in ALERTS.items():
        for labels in re.findall(r"\b(?:by|on) \(([^)]*)\)(?! absent)", alert["expr"]):
            assert labels.startswith("job, namespace"), name


@pytest.mark.needs("promtool")
def test_alerts_fire_as_their_scenarios_expect(tmp_path: Path) -> None:
    tool = programs.need("promtool")
    subprocess.run([tool, "check", "rules", RULES], capture_output=True, check=True)
    # promtool compares all annotations, so keep only those whose templates have logic.
    templates = {"TrimaranGivenUp": "action", "TrimaranBackupOverdue": "summary"}
    kept = {name: {key: ALERTS[name]["annotations"][key]} for name, key in templates.items()}
    rules = [{**alert, "annotations": kept.get(name, {})} for name, alert in ALERTS.items()]
    bare = [{"name": "bare", "rules": rules}]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": bare}))
    files = {step: tmp_path / f"{step}.yml" for step in {scenario.step for scenario in SCENARIOS}}
    for step, file in files.items():
        tests = [_test(scenario) for scenario in SCENARIOS if scenario.step == step]
        file.write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "evaluation_interval": step, "tests": tests}))
    done = subprocess.run([tool, "test", "rules", *files.values()], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout


def _annotations(name: str, when: str, labels: dict[str, str]) -> dict[str, str]:
    if name == "TrimaranBackupOverdue":
        return {
            "summary": {"10m": "No scheduled backup has succeeded yet", "3h": "The last backup is 2h 0m 0s old"}[when]
        }
    if name != "TrimaranGivenUp":
        return {}
    queue = labels.get("target", labels["queue"])
    return {"action": re.sub(r"(?<=trimaran redrive reasons ){{.*}}", queue, ALERTS[name]["annotations"]["action"])}


def _test(scenario: Scenario) -> dict[str, Any]:
    """Convert a scenario to promtool's test format."""
    return {
        "name": scenario.name,
        "interval": scenario.step,
        "input_series": [{"series": series, "values": values} for series, values in scenario.measured.items()],
        "alert_rule_test": [
            {
                "eval_time": when,
                "alertname": name,
                "exp_alerts": [
                    {
                        "exp_labels": {"job": "trimaran", **ALERTS[name]["labels"], **labels},
                        "exp_annotations": _annotations(name, when, labels),
                    }
                    for labels in expected
                ],
            }
            for (when, name), expected in scenario.fires.items()
        ],
    }


def test_every_alert_has_a_runbook_section_that_its_annotation_names() -> None:
    headings_and_texts = re.split(r"^## (\w+)$", (ROOT / RUNBOOKS).read_text(), flags=re.MULTILINE)[1:]
    sections = dict(zip(headings_and_texts[::2], headings_and_texts[1::2], strict=True))
    assert list(sections) == list(ALERTS)
    for name, text in sections.items():
        assert text.strip(), name
        assert ALERTS[name]["annotations"]["runbook"] == f"{RUNBOOKS}#{name.lower()}"


def test_runbooks_use_only_commands_and_flags_that_exist() -> None:
    app, text = _app(is_listed=False), (ROOT / RUNBOOKS).read_text()
    commands = set(re.findall(r"(?:^|`)trimaran ([^`#\n]+)", text, re.MULTILINE))
    assert len(commands) > len(ALERTS)
    for command in commands:
        with suppress(MissingArgumentError):  # some commands are only mentioned by name
            app.parse_args(shlex.split(command), exit_on_error=False, print_error=False)
