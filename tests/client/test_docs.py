"""The programs of docs/python.md work as they stand, one after the other."""

from __future__ import annotations

import pytest

from tests.client.pages import NODES, programs
from trimaran.testing import InMemoryCluster


def test_the_page_can_be_typed_from_top_to_bottom(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with InMemoryCluster() as client:
        monkeypatch.setenv("TRIMARAN_URL", client.url)
        program = programs("python.md").replace(NODES, client.url)
        program = program.replace("in orders.receive()", "in orders.take(2)")  # which ends
        program += "\nprint(len([mail for mail in mails.look() if 'schedule' not in mail]))\nclient.close()"
        exec(compile(program, "python.md", "exec", dont_inherit=True), {"__name__": "page"})
    said = capsys.readouterr().out.splitlines()
    assert said[:2] == ["sloop at attempt 1", "raft at attempt 1"]
    assert said[2] == "it floats"
    assert "'code': 'delayed'" in said[3]
    assert said[-1] == "1", "the transaction's mail"
