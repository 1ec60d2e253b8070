"""The service of docs/use/pipelines.md, saved from the page and used as the page says."""

import json
import shlex
import socket
from functools import partial

import pytest

from tests.manual.guides.runner import blocks
from tests.manual.guides.transcripts import Terminal, is_shown, steps
from tests.manual.pages import ROOT
from tests.processes.nodes import free_ports
from tests.waiting import eventually_blocking

PAGE = "pipelines.md"
BANS = 6
IN_FLIGHT_MAX = 5


def test_pipeline_guide_shows_the_code_of_the_example():
    files = sorted((ROOT / "examples/documents").glob("[a-z]*.py"))
    without_docstrings = [f"# {path.name}\n" + path.read_text().partition('"""\n\n')[2] for path in files]
    assert blocks(PAGE, "python") == without_docstrings


def test_pipeline_guide_has_at_most_2000_words():
    assert len((ROOT / "docs/use" / PAGE).read_text().split()) <= 2000


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.processes
@pytest.mark.needs("curl")
def test_pipeline_guide_prints_the_shown_output_and_obeys_the_rate_limit(client, programs):
    ocr_port, web_port = free_ports(2)
    _, ocr, worker, web = map(shlex.split, blocks(PAGE, "sh", "4. Run it")[0].splitlines())
    mock = programs.start("-m", *ocr[:-1], str(ocr_port))
    programs.start("-m", *web, "--port", str(web_port), "--no-access-log")
    programs.start("-m", "trimaran.cli.main", *worker[1:], OCR_URL=f"http://127.0.0.1:{ocr_port}")
    programs.wait_until(lambda: listens(ocr_port) and listens(web_port) and "worker started" in programs.errors)
    terminal = Terminal(client.url, programs.folder)

    def run(command):
        return terminal.run(command.replace("localhost:8000", f"127.0.0.1:{web_port}"))

    def prints(command, shown):
        return is_shown(shown, run(command))

    for command, shown in steps(PAGE):
        if "invoice-8" in command and mock.poll() is None:  # The cancelled document's calls do not count.
            mock.kill()
        if '"status"' in shown:  # The reader repeats it until the workflow has got that far.
            eventually_blocking(partial(prints, command, shown), shown, poll_s=0.2, state=partial(run, command))
        else:
            output = run(command)
            assert is_shown(shown, output), f"$ {command}\n{output}"

    assert (programs.folder / "files/invoice-7.txt").read_text() == "".join(f"PAGE {n + 1}\n" for n in range(600))
    calls = mock.stdout.read()
    assert calls.count("200 OK") == 600
    assert 0 < calls.count("429 Too") <= BANS * IN_FLIGHT_MAX

    (programs.folder / "binary").write_bytes(b"\xff")
    decision = """--json '{"approved": false, "reviewer": "bob"}'"""
    for request, error in {
        "invoice-7 -T web.py": "workflow-exists 409",
        f"invoice-7/approval {decision}": "signal-conflict 409",
        f"invoice-8/approval {decision}": "signal-too-late 409",
        f"invoice-9/approval {decision}": "workflow-not-found 404",
        "invoice-9 -T binary": "the document is not UTF-8 text 422",
        "invoice-9": "workflow-not-found 404",
        "invoice-9 -X DELETE": "workflow-not-found 404",
    }.items():
        body, status = run(f"curl -w ' %{{http_code}}' localhost:8000/documents/{request}").rsplit(maxsplit=1)
        assert f"{json.loads(body)['detail']} {status}" == error, request
    assert run("curl -w ' %{http_code}' localhost:8000/documents/a.b -T invoice.txt").endswith(" 422")
