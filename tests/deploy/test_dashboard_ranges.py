"""Every panel shows the right value with the intervals and the times that Grafana sends, at every range."""

import itertools
import json
import subprocess

import pytest

from tests import programs
from trimaran.api.monitoring.dashboards import DASHBOARDS
from trimaran.api.monitoring.grafana import GRID_WIDTH, to_json

pytestmark = pytest.mark.extended

MINUTE, HOUR, DAY = 60, 3600, 86400
RANGES_S = (5 * MINUTE, HOUR, 6 * HOUR, DAY, 7 * DAY, 30 * DAY)
SCREENS_PX = (1280, 2560)
UTC_OFFSETS_S = (0, 19_800)
STEPS_S = (15, 20, 30, 60, 120, 300, 600, 900, 1200, 1800, HOUR, 2 * HOUR, 3 * HOUR)
"""The values to which Grafana rounds an interval."""
DEFAULT_SCRAPE_S = 15
"""What a data source assumes, unless its "Scrape interval" is set."""
NOW_S = 11 * HOUR + 7
"""Later than the widest interval looks back."""
REFRESHES_S = (NOW_S, NOW_S + 31, NOW_S + 16 * MINUTE + 47)
PROBLEM_S = 3 * HOUR + 7 * MINUTE
"""The start of a problem that lasts one minute."""

QUEUE = 'queue="orders"'
LATENCIES = ("commit_seconds", "replication_seconds", "event_loop_lag_seconds", "http_request_seconds")
SERIES = {
    ("info", 'node="n1",version="1"'): (1, 0),
    **{(name, ""): (1, 0) for name in ("leader", "has_leader", "ready", "queues", "queues_told", "term")},
    **{(name, ""): (7, 0) for name in ("room_bytes", "process_resident_bytes", "http_connections")},
    **{(name, ""): (7, 0) for name in ("waiting_receives", "scrub_damages_total", "peer_behind_entries")},
    ("peer_connected", 'peer="n2"'): (1, 0),
    ("problems", 'code="slow-disk",severity="warning"'): (1, 0),
    ("queue_messages", f'{QUEUE},state="ready"'): (100_000, -1),
    ("messages", 'state="ready"'): (100_000, -1),
    ("queue_oldest_seconds", QUEUE): (7, 0),
    ("queue_bytes", QUEUE): (7, 0),
    **{("queue_events_total", f'{QUEUE},event="{event}"'): (10**6, 10) for event in ("sent", "acked", "given_up")},
    **{("message_events", f'event="{event}"'): (10**6, 10) for event in ("sent", "acked", "given_up")},
    **{(name, ""): (10**6, 10) for name in ("given_up_total", "http_requests_total", "http_refusals_total")},
    ("process_cpu_seconds_total", ""): (10**6, 0.5),
    **{
        (f"{name}_bucket", f'route="SQS SendMessage",le="{bound}"'): (10**6, 10)
        for name in LATENCIES
        for bound in ("1", "+Inf")
    },
}
"""The first value and the increase per second of each series. Of two nodes, one is down."""
SHOWN = {
    **dict.fromkeys(("Leader", "Nodes down", "Problems", "Problems by kind", "Queues"), 1),
    **dict.fromkeys(("Leadership", "Raft term", "Releases"), 1),
    **dict.fromkeys(("Oldest", "Longest waits", "Age of the oldest ready message", "Size", "Free space"), 7),
    **dict.fromkeys(("Follower lag", "Memory", "Connections", "Waiting receives", "Damage found"), 7),
    **dict.fromkeys(("Sent / s", "Acked / s", "Messages per second", "Failures per second"), 10),
    **dict.fromkeys(("Refused requests", "Requests"), 10),
    **dict.fromkeys(("Disk writes, p99", "Replication, p99", "Sends and acks, p99", "Event loop lag, p99"), 0.99),
    **dict.fromkeys(("Ready", "Messages by state", "Longest queues", "Time to drain"), "the backlog"),
    "Shards down": 0,
    "Dead-lettered, 1 h": 10 * HOUR,
    "CPU": 0.5,
}
"""The value of each panel's series, by the panel's title."""
PANELS = [panel for board in DASHBOARDS for panel in to_json(board)["panels"]]


def as_grafana_sends(panel, target, range_s, screen_px, assumed_scrape_s):
    """Return a query with its variables filled in, and its step. A query's "Min step" replaces the scrape interval."""
    wanted_s = range_s / (screen_px * panel["gridPos"]["w"] / GRID_WIDTH)
    interval_s = max(min(STEPS_S, key=lambda step: abs(step - wanted_s)), assumed_scrape_s)
    least_s = int(target["interval"].removesuffix("s")) if "interval" in target else assumed_scrape_s
    step_s = max(interval_s, least_s)
    query = target["expr"].replace("$job", "trimaran").replace("$namespace", "").replace("$queue", "orders")
    query = query.replace("$__rate_interval", f"{max(interval_s + least_s, 4 * least_s)}s")
    return query.replace("$__interval", f"{step_s}s"), step_s


def variants(panel, scrape_s):
    """Return each query that Grafana can send for a panel, with its step, and with the offset of its time zone."""
    choices = itertools.product(panel["targets"], RANGES_S, SCREENS_PX, {DEFAULT_SCRAPE_S, scrape_s}, UTC_OFFSETS_S)
    return {(*as_grafana_sends(panel, *choice), offset_s) for *choice, offset_s in choices}


def aligned(at_s, step_s, offset_s):
    """The points of a chart are multiples of its step in local time, but those of a subquery in UTC."""
    return at_s - (at_s + offset_s) % step_s


def assert_all_hold(tmp_path, series, scrape_s, conditions):
    """Evaluate PromQL conditions, each at its time. One that fails has no result."""
    holds = [{"labels": "{}", "value": 1}]
    checks = [{"expr": f"group({text})", "eval_time": f"{at}s", "exp_samples": holds} for text, at in conditions]
    given = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": f"{scrape_s}s", "input_series": given, "promql_expr_test": checks}
    (tmp_path / "test.yml").write_text(json.dumps({"evaluation_interval": test["interval"], "tests": [test]}))
    command = [programs.need("promtool"), "test", "rules", tmp_path / "test.yml"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout


@pytest.mark.needs("promtool")
@pytest.mark.parametrize("scrape_s", [15, 30, 60])
def test_dashboard_panels_are_correct_at_every_range(tmp_path, scrape_s):
    count = max(REFRESHES_S) // scrape_s
    series = {f'up{{job="trimaran",instance="{node}"}}': f"{up}x{count}" for node, up in (("a", 1), ("b", 0))}
    for (name, labels), (first, per_second) in SERIES.items():
        series[f'trimaran_{name}{{job="trimaran",instance="a",{labels}}}'] = f"{first}{per_second * scrape_s:+}x{count}"
    conditions = set()
    for panel in PANELS:
        for (query, step_s, offset_s), now_s in itertools.product(variants(panel, scrape_s), REFRESHES_S):
            # Grafana does not align the time of an instant query.
            at_s = now_s if panel["type"] == "stat" else aligned(now_s, step_s, offset_s)
            shown = SHOWN[panel["title"]]
            expected = 100_000 - at_s if shown == "the backlog" else shown
            conditions.add((f"max(abs(({query}) - {expected})) <= {expected / 200}", at_s))
    assert_all_hold(tmp_path, series, scrape_s, conditions)


@pytest.mark.needs("promtool")
def test_dashboard_shows_a_short_problem_at_every_range(tmp_path):
    (panel,) = (each for each in PANELS if each["title"] == "Problems by kind")
    series = {'trimaran_problems{job="trimaran",code="no-leader"}': f"_x{PROBLEM_S // 15} 1x3 stale"}
    conditions = {
        (query, aligned(PROBLEM_S, step_s, offset_s) + step_s) for query, step_s, offset_s in variants(panel, 15)
    }
    assert_all_hold(tmp_path, series, 15, conditions)
