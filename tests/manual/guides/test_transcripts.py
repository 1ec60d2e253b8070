"""The commands of the guides to queues print what the pages show."""

import json

import pytest

from tests.manual.guides.transcripts import Terminal, is_shown, steps
from trimaran.client.codec import Unlabelled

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
        "http.md",
        "ordering.md",
        "dead-letters.md",
        "transactions.md",
        "message-lifetime.md",
        "lost-consumers.md",
        "../reference/writing-a-client.md",
    ],
)
def test_guide_commands_print_the_shown_output(page, client, tmp_path):
    check(page, client, tmp_path)


def test_guide_to_inspecting_prints_the_shown_output(client, tmp_path):
    crm = client.queue("crm").create()
    call = {"task": "sync_crm", "arguments": {"customer": 4200, "fields": ["email"]}}
    client.request("POST", "/v1/queues/crm/messages", {"body": json.dumps(call)})
    crm.receive_batch()[0].nack("ConnectionError('the CRM refused the update')", delay=600)
    crm.send(Unlabelled(json.dumps({"task": "send_reminder", "arguments": {"customer": 4200}})), delay=3600)
    check("inspecting.md", client, tmp_path)


def test_guide_to_troubleshooting_prints_the_shown_output(client, tmp_path):
    client.queue("orders").create(paused=True).send("one sloop")
    client.queue("codes").create().send("4711", ttl=300)
    client.queue("videos").create().send("launch.mov")
    client.request("POST", "/v1/queues/videos/receive", {"consumer": "encoder-7"})
    client.advance_time(301)
    check("troubleshooting.md", client, tmp_path)
