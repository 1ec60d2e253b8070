"""The job of docs/use/batches.md, from the file to the balance."""

import pytest

from tests.manual.guides.runner import blocks
from tests.manual.guides.transcripts import Terminal, is_shown, steps

pytestmark = [pytest.mark.extended, pytest.mark.processes]

PAGE = "batches.md"


def test_batch_guide_prints_the_shown_output_and_processes_every_row_in_order(client, programs):
    (programs.folder / "orders.csv").write_text(*blocks(PAGE, "csv"))
    terminal = Terminal(client.url, programs.folder)
    for command, shown in steps(PAGE):
        output = terminal.run(command)
        assert is_shown(shown, output), f"$ {command}\n{output}"
        if "orders.csv" in command:
            worker = programs.start("worker.py")
    worker.kill()
    assert sorted(worker.stdout.read().splitlines(), key=lambda line: line.partition(":")[0]) == [
        "customer 007: order 1001 for 12.50",
        "customer 007: order 1003 for 3.00",
        "customer 042: order 1004 for 8.25",
        "customer 042: order 1002 for 10.00",
    ]
