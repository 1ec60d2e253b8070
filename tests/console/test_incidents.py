"""An operator follows each incident with the mouse, from its problem on the overview to its cause and its repair."""

import os
import socket
import threading
from unittest.mock import patch

import pytest

from tests.console.browser import Browser, Tab
from tests.monitoring import incidents
from tests.monitoring.incidents import Stage

pytestmark = pytest.mark.extended

THIS_PROCESS = f"{socket.gethostname()}, pid {os.getpid()}"


async def assert_shows_code(tab: Tab, function: str, line: str) -> None:
    traceback = await tab.text("pre")
    assert 'incidents.py", line' in traceback
    assert f"in {function} {line}" in traceback


async def release(tab: Tab) -> None:
    await tab.click("Release…", THIS_PROCESS)
    await tab.click("Release this message")
    assert "Message released" in await tab.text()


def consume_all(stage: Stage, queue: str) -> None:
    path = f"/v1/queues/{queue}"
    while messages := stage.client.request("POST", f"{path}/receive", {"max": 1000})["messages"]:
        stage.client.request("POST", f"{path}/ack", {"receipts": [each["receipt"] for each in messages]})


async def failed_tasks(tab: Tab, stage: Stage) -> None:
    await tab.click("2 queues hold dead letters")
    await tab.click("Show the reasons", "payments")
    await tab.click("Open", "charge_card")
    await assert_shows_code(tab, "charge_card", 'raise ConnectionError(f"the bank closed')
    stage.repaired.set()
    await tab.click("Redrive all with this task and reason")
    assert "3 will move" in await tab.text(), "the other task has failed with the same exception type"
    await tab.click("Redrive")
    stage.wait_for("payments", dead=3, ready=0, leased=0)
    await tab.click("Dead letters")
    assert "charge_card" not in await tab.text()
    await tab.click("sync_crm")
    await tab.click("Redrive")
    stage.wait_for("payments", dead=0, ready=0, leased=0)


async def failed_workflow(tab: Tab, stage: Stage) -> None:
    await tab.click("Show the reasons", "reports")
    await tab.click("Open", "render_report")
    await assert_shows_code(tab, "render_report", 'return "report" if')
    await tab.click(await tab.text("a[href*='/workflows/']"))
    assert "1 of 3 steps succeeded" in await tab.text()
    await tab.click("Retry", "render_report")
    await tab.until("refresh().then(() => document.body.innerText.includes('3 of 3 steps succeeded'))")


async def poison_message(tab: Tab, stage: Stage) -> None:
    await tab.click("Open message", "imports")
    await assert_shows_code(tab, "consume", 'int(message.body["amount"])')
    await tab.click("Delete…")
    await tab.click("Delete this message")


async def hung_periodic_task(tab: Tab, stage: Stage) -> None:
    await tab.click("Show the consumers", "skips its runs")
    with patch.object(stage, "may_send_invoices", threading.Event()) as later_runs:  # the first run keeps hanging
        later_runs.set()
        await release(tab)
        stage.wait_for("billing", backlog=0)
        acked = stage.client.queue("billing").info()["counts"]["acked"]
        stage.advance(120)
        assert stage.client.queue("billing").info()["counts"]["acked"] >= acked + 2


async def hung_consumer(tab: Tab, stage: Stage) -> None:
    await tab.click("3 queues have a backlog")
    await tab.click("Show the consumers", "orders: all its leases are old")
    await release(tab)
    stage.wait_for("orders", ready=50, leased=0)
    consume_all(stage, "orders")


async def slow_consumer(tab: Tab, stage: Stage) -> None:
    await tab.click("2 queues have a backlog")
    await tab.click("Show the consumers", "images: 1 is leased, and its consumers do not keep up")
    assert THIS_PROCESS in await tab.text()
    consume_all(stage, "images")
    stage.held.pop("images")[0].ack()


async def backlog_in_last_queue(tab: Tab, stage: Stage) -> None:
    await tab.click("Show the consumers", "webhooks: no consumer is receiving")
    assert "No consumer holds a message" in await tab.text()
    consume_all(stage, "webhooks")


async def everything_expires(tab: Tab, stage: Stage) -> None:
    await tab.click("Show the consumers", "login-codes has lost")
    assert "No consumer holds a message" in await tab.text()
    consume_all(stage, "login-codes")
    stage.may_send_invoices.set()
    stage.step(60 * 60)  # An ack alone does not show that the losses have ended.
    stage.wait_for("billing", backlog=0)


async def test_each_problem_leads_to_its_cause_and_ends_with_its_repair(chromium: Browser) -> None:
    with incidents.staging() as stage:
        walks = {
            incidents.failed_tasks(stage): failed_tasks,
            incidents.failed_workflow(stage): failed_workflow,
            incidents.poison_message(stage): poison_message,
            incidents.hung_periodic_task(stage): hung_periodic_task,
            incidents.hung_consumer(stage): hung_consumer,
            incidents.slow_consumer(stage, steps=400): slow_consumer,
            incidents.backlog_in_last_queue(stage, earlier=12): backlog_in_last_queue,
            incidents.everything_expires(stage): everything_expires,
        }
        stage.advance(20 * 60)
        async with chromium.tab() as tab:
            await tab.go(f"{stage.client.url}/console")
            for queue, walk in walks.items():
                assert queue in await tab.text("[data-live=now]")
                await walk(tab, stage)
                await tab.click("Overview")
                assert queue not in await tab.text("[data-live=now]")
            assert stage.problems() == {}
