"""The metrics of `--http`, as Prometheus reads them."""

from collections import Counter

import aiohttp
import pytest
from prometheus_client import REGISTRY
from prometheus_client.parser import text_string_to_metric_families

from tests.processes.nodes import free_ports
from trimaran.outbox.store import Lag
from trimaran.supervision.monitoring import serve
from trimaran.supervision.status import Report, Stats, Status

TASK = 'a "quoted"\\\ntask'


async def scrape(report):
    (port,) = free_ports(1)
    async with (
        serve(("127.0.0.1", port), lambda: report),
        aiohttp.request("GET", f"http://127.0.0.1:{port}/metrics") as got,
    ):
        families = text_string_to_metric_families(await got.text())
    assert not [each for each in REGISTRY.collect() if each.name.startswith(("trimaran_worker", "trimaran_outbox"))]
    return {family.name: family for family in families}


async def test_metrics_of_workers_have_the_documented_series():
    stats = Stats([TASK])
    for duration_s in (0.5, 2000):
        stats.add(TASK, "done", duration_s)
    families = await scrape(Report("", "", None, Status(True, 2, 3, Counter(crash=4), stats)))
    assert {name.removeprefix("trimaran_worker_"): family.type for name, family in families.items()} == {
        "attempts": "counter",
        "attempt_seconds": "histogram",
        "running_tasks": "gauge",
        "processes": "gauge",
        "restarts": "counter",
    }
    found = {
        (each.name.removeprefix("trimaran_worker_"), *(each.labels[name] for name in sorted(each.labels))): each.value
        for family in families.values()
        for each in family.samples
    }
    assert not [name for name, *_ in found if name.endswith("_created")]
    expected = {
        ("attempts_total", "done", TASK): 2,
        ("attempts_total", "failed", TASK): 0,
        ("attempt_seconds_bucket", "0.1", TASK): 0,
        ("attempt_seconds_bucket", "0.5", TASK): 1,
        ("attempt_seconds_bucket", "1800.0", TASK): 1,
        ("attempt_seconds_bucket", "+Inf", TASK): 2,
        ("attempt_seconds_count", TASK): 2,
        ("attempt_seconds_sum", TASK): 2000.5,
        ("running_tasks",): 3,
        ("processes",): 2,
        ("restarts_total", "crash"): 4,
        ("restarts_total", "reload"): 0,
    }
    assert {key: found.get(key) for key in expected} == expected


@pytest.mark.parametrize(
    ("lag", "expected"),
    [(None, {}), (Lag(1.5, 0), {"trimaran_outbox_lag_seconds": 1.5, "trimaran_outbox_parked_rows": 0})],
)
async def test_metrics_of_the_outbox_need_a_recent_measurement(lag, expected):
    families = await scrape(Report("", "", lag))
    assert {name: family.samples[0].value for name, family in families.items()} == expected
