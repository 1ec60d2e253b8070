"""Every incident and every warning of `doctor` raises an alert of the shipped rules, as promtool evaluates them."""

from __future__ import annotations

import ast
import importlib
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests import programs
from tests.deploy.test_alerts import ALERTS, ROOT, RULES
from tests.deploy.test_dashboards import filled, query_of
from tests.monitoring import incidents
from trimaran.api.monitoring.dashboards import OVERVIEW

pytestmark = pytest.mark.needs("promtool")
FIRING = 'ALERTS{alertstate="firing"}'


def series(name: str, **labels: str) -> str:
    return name + "{" + ",".join(f'{label}="{value}"' for label, value in labels.items() if value) + "}"


def expect(query: str, minute: int, samples: dict[str, float]) -> dict[str, Any]:
    expected = [{"labels": labels, "value": value} for labels, value in samples.items()]
    return {"expr": query, "eval_time": f"{minute}m", "exp_samples": expected}


def check(directory: Path, step: str, measured: dict[str, str], checks: list[Any], **more: Any) -> None:
    given = [{"series": name, "values": values} for name, values in measured.items()]
    test = {"interval": step, "input_series": given, "promql_expr_test": checks, **more}
    file = directory / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "evaluation_interval": step, "tests": [test]}))
    done = subprocess.run(
        [programs.need("promtool"), "test", "rules", file], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr + done.stdout


@pytest.mark.parametrize("exported", [10, pytest.param(500, marks=pytest.mark.extended)])
def test_incidents_are_diagnosed_and_raise_their_alerts(tmp_path, monkeypatch, exported):
    monkeypatch.setattr("trimaran.api.monitoring.metrics.scrape.QUEUES_MAX", exported)
    scrapes = 13
    values = defaultdict(lambda: ["stale"] * scrapes)
    with incidents.staging() as stage:
        incidents.failed_workflow(stage)
        incidents.hung_periodic_task(stage)
        incidents.backlog_in_last_queue(stage, exported + 2)
        for start in (
            incidents.hung_consumer,
            incidents.slow_consumer,
            incidents.everything_expires,
            incidents.poison_message,
        ):
            start(stage)
        for step in range(scrapes):
            stage.advance(120)
            if step == 5:
                incidents.failed_tasks(stage)
            # The series of the empty queues would only cost time.
            text = "\n".join(line for line in stage.scrape().splitlines() if '"tenant-' not in line)
            for family in text_string_to_metric_families(text):
                for each in family.samples:
                    values[series(each.name, job="trimaran", instance="a", **each.labels)][step] = f"{each.value:f}"
        problems = stage.problems()
        ready = sum(each["ready"] for each in stage.client.request("GET", "/v1/queues")["queues"])
    assert 'trimaran_queue_oldest_seconds{queue="webhooks"}' not in text
    assert "trimaran message release orders 1" in problems["orders", "queue-waits"]["remedy"]
    assert problems["orders", "queue-waits"]["command"] == "trimaran consumers live orders"
    assert "Start more consumers" in problems["images", "queue-waits"]["remedy"]
    schedule = problems["billing", "schedule-skipping"]["schedule"]
    alerts = [
        ("QueueOld", "orders", "", ""),
        ("QueueOld", "images", "", ""),
        ("QueueOld", "webhooks", "", ""),
        ("MessageFailing", "imports", "", ""),
        ("GivenUp", "payments", "", ""),
        ("WorkUnfinished", "reports", "dead-letters", ""),
        ("WorkUnfinished", "login-codes", "messages-lost", ""),
        ("WorkUnfinished", "billing", "lease-old", ""),
        ("WorkUnfinished", "billing", "schedule-skipping", schedule),
    ]
    firing = {series("", alertname=f"Trimaran{a}", queue=q, code=c, schedule=s): 1 for a, q, c, s in alerts}
    checks = [
        expect(f"count by (alertname, queue, code, schedule) ({FIRING})", 24, firing),
        expect(filled(query_of(OVERVIEW, "Ready")), 24, {'{state="ready"}': ready}),
        expect(f"topk(1, {filled(query_of(OVERVIEW, 'Longest queues'))})", 24, {'{queue="webhooks"}': 1000}),
        expect('count(trimaran_top_lease_seconds{queue=~"orders|billing"} > 1500)', 24, {"{}": 2}),
    ]
    check(tmp_path, "2m", {name: " ".join(each) for name, each in values.items()}, checks)


# --- every code -------------------------------------------------------------------------------------------------------

PASSED_ON = {"each.code", "found.code", "code"}
"""Expressions for a code that is also spelt out in another finding."""
OWN_SERIES = {
    "group-blocked": "trimaran_queue_blocked_seconds",
    "message-failing": "trimaran_queue_message_failures",
    "push-failing": "trimaran_push_failing",
    "schedule-failing": "trimaran_schedule_failing",
}


def warnings_in_the_source() -> Iterator[tuple[str, str]]:
    """Yield the code of each finding that may be more than a note, with its subject: queue, schedule or none."""
    for path in (path for package in ("api", "cluster", "trimaran") for path in (ROOT / package).rglob("*.py")):
        text = path.read_text()
        if "Finding(" not in text and "Notice(" not in text:
            continue
        module = "trimaran." + ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix("trimaran.")
        for call in ast.walk(ast.parse(text)):
            if not isinstance(call, ast.Call) or not getattr(call.func, "id", "").endswith(("Finding", "Notice")):
                continue
            code, severity = call.args[:2]
            if ast.unparse(severity) == "'note'" or ast.unparse(code) in PASSED_ON:
                continue
            fields = {each.arg for each in call.keywords} | ({"queue"} if len(call.args) > 6 else set())
            subject = next((name for name in ("schedule", "queue") if name in fields), "")
            if isinstance(code, ast.Name):
                yield getattr(importlib.import_module(module), code.id), subject
            else:
                parts = code.values if isinstance(code, ast.JoinedStr) else [code]
                yield "".join("1" if isinstance(part, ast.FormattedValue) else part.value for part in parts), subject


def test_every_warning_of_doctor_raises_exactly_one_alert_with_its_subject(tmp_path):
    codes = dict(warnings_in_the_source())
    assert {"lease-old": "queue", "wrong-seal-key": "", "shard-1-replica": ""}.items() <= codes.items()
    measured = {series("trimaran_leader", job="trimaran"): "1x14"}
    firing = {}
    for code, subject in codes.items():
        cluster = {"job": "trimaran", "namespace": code}
        named = {subject: "orders"} if subject else {}
        measured[series("trimaran_problems", **cluster, code=code, severity="warning")] = "1x14"
        if subject:
            measured[series("trimaran_problem_seconds", **cluster, **named, code=code)] = "1000x14"
        if code in OWN_SERIES:
            measured[series(OWN_SERIES[code], **cluster, **named)] = "1000x14"
        firing[series("", namespace=code, **({} if code == "queue-full" else named))] = 1
    # This alert was released without the label `queue`, so its text has the names.
    texts = ALERTS["TrimaranQueueFull"]["annotations"]
    texts = texts | {
        "summary": "Full queues that refuse messages: 1",
        "action": texts["action"].split("{{")[0] + " orders",
    }
    full = {
        "exp_labels": {"job": "trimaran", "namespace": "queue-full", "severity": "critical"},
        "exp_annotations": texts,
    }
    checks = [expect(f"count by (namespace, queue, schedule) ({FIRING})", 70, firing)]
    alerts = [{"eval_time": "70m", "alertname": "TrimaranQueueFull", "exp_alerts": [full]}]
    check(tmp_path, "5m", measured, checks, alert_rule_test=alerts)
