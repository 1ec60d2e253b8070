"""The commands of the guides to queues print what the pages show."""

import json

import pytest

from tests.manual.guides.runner import blocks
from tests.manual.guides.transcripts import Terminal, is_shown, steps
from trimaran.client.codec import Unlabelled
from trimaran.testing import InMemoryCluster

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.needs("curl")]


def check(page, client, folder):
    terminal = Terminal(client.url, folder)
    assert steps(page)
    runs = [(command, shown, terminal.run(command)) for command, shown in steps(page)]
    differences = [f"$ {command}\n{output}" for command, shown, output in runs if not is_shown(shown, output)]
    assert not differences, "\n".join(differences)


@pytest.mark.parametrize(
    "page",
    [
        "queues.md",
        "ordering.md",
        "transactions.md",
        "message-lifetime.md",
        "../reference/python-details.md",
        "../reference/writing-a-client.md",
    ],
)
def test_guide_commands_print_the_shown_output(page, client, tmp_path):
    check(page, client, tmp_path)


def test_guide_to_queues_sends_with_an_access_key(tmp_path):
    (command,) = blocks("queues.md", "sh", "Use an access key")
    with InMemoryCluster(grants=["producer:orders"]) as client:
        orders = client.queue("orders").create()
        Terminal(client.url, tmp_path).run(command, TRIMARAN_KEY=client.application_key)
        assert orders.info()["ready"] == 1


def test_details_of_queues_print_the_shown_output(client, tmp_path):
    client.queue("orders").create()
    check("../reference/queue-details.md", client, tmp_path)


def test_guide_to_failed_messages_prints_the_shown_output(client, tmp_path):
    crm = client.queue("crm").create()
    call = {"task": "sync_crm", "arguments": {"customer": 4200, "fields": ["email"]}}
    client.request("POST", "/v1/queues/crm/messages", {"body": json.dumps(call)})
    crm.receive_batch()[0].nack("ConnectionError('the CRM refused the update')", delay=600)
    crm.send(Unlabelled(json.dumps({"task": "send_reminder", "arguments": {"customer": 4200}})), delay=3600)
    check("failed-messages.md", client, tmp_path)


def test_guide_to_troubleshooting_prints_the_shown_output(client, tmp_path):
    client.queue("orders").create(paused=True).send("one sloop")
    client.queue("codes").create().send("4711", ttl=300)
    client.queue("videos").create().send("launch.mov")
    client.request("POST", "/v1/queues/videos/receive", {"consumer": "encoder-7"})
    client.advance_time(301)
    check("../troubleshooting/symptoms.md", client, tmp_path)
