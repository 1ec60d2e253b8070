"""The guides for AWS clients, topics, filters and schedules show the output that their samples really have."""

import json
import re
import shlex
import subprocess

import pytest

from tests.manual.guides.runner import blocks
from tests.manual.pages import ROOT, code_blocks
from trimaran.cli.main import run

pytestmark = pytest.mark.slow

_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")


def samples(page, language):
    """Yield each block in a language, with the block that follows it if that shows its output."""
    found = code_blocks((ROOT / "docs/use" / page).read_text())
    for block, following in zip(found, [*found[1:], None], strict=True):
        if block.language == language:
            yield block, following if following and following.language in ("text", "json") else None


def words(output):
    """Split an output into words, without its times and the rules of its tables."""
    return _TIME.sub("…", output).replace("─", "").split()


@pytest.mark.parametrize(("page", "count"), [("sqs.md", 3)])
def test_aws_guide_shows_the_output_of_its_programs(client, capsys, page, count):
    variables, compared = {}, 0
    for block, shown in samples(page, "python"):
        if block.heading == "Failover and retries":  # tests/clients runs it behind a load balancer
            continue
        exec(block.text.replace("http://127.0.0.1:7700", client.url), variables)
        assert capsys.readouterr().out.replace(client.url, "http://127.0.0.1:7700") == (shown.text if shown else "")
        compared += shown is not None
    assert compared == count


@pytest.mark.needs("curl")
@pytest.mark.parametrize(("page", "count"), [("topics.md", 3), ("schedules.md", 1)])
def test_routing_guide_shows_the_output_of_its_commands(client, capsys, page, count):
    compared = 0
    for block, shown in samples(page, "sh"):
        output = ""
        for line in block.text.replace("\\\n", " ").splitlines():
            program, *arguments = shlex.split(line.replace("localhost:7700", client.url).replace("20000", "0"))
            if program == "trimaran":
                assert not run(arguments), line
                output += capsys.readouterr().out
            else:
                output += subprocess.check_output([program, "--silent", "--fail", *arguments], text=True, timeout=60)
        if shown and shown.language == "json":
            assert json.loads(_TIME.sub("…", output)) == json.loads(shown.text)
        elif shown:
            assert words(output) == words(shown.text)
        compared += shown is not None
    assert compared == count


def test_migration_guide_keeps_the_attributes_of_an_sqs_queue_and_shows_its_progress(client, capsys):
    sample = blocks("sqs.md", "python")[0].partition("print(url)")[0]
    exec(sample.replace("http://127.0.0.1:7700", client.url), {})
    orders = client.queue("orders")
    before = orders.info()["settings"]
    assert not run(shlex.split(blocks("migrating.md", "sh")[0].splitlines()[0])[1:])
    assert orders.info()["settings"] == before

    orders.send_batch(["a", "b", "c"])
    ((block, shown),) = (each for each in samples("migrating.md", "sh") if each[1])
    _, *arguments, _, _, _, pattern = shlex.split(block.text)
    capsys.readouterr()
    assert not run(arguments)
    lines = [line for line in capsys.readouterr().out.splitlines() if re.search(pattern, line)]
    assert words("\n".join(lines)) == words(shown.text)
