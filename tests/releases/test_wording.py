"""Code tells errors apart by their type and subtype. The few phrases that two releases exchange must stay."""

import re
from pathlib import Path

import pytest

from trimaran import APIError
from trimaran.api.input import container
from trimaran.api.native.workflows.nodes import refused_part
from trimaran.api.push.stored_targets import UNREADABLE
from trimaran.client.suspects import POSTPONED
from trimaran.cluster.diagnosis.known_damage import LOST_WRITES
from trimaran.cluster.network.admission import ADD_IT, CONFLICTING_HISTORIES
from trimaran.cluster.network.tls import UNKNOWN_AUTHORITY
from trimaran.storage.base.store_key import StorageKeyError, find_key
from trimaran.storage.operations.refusals import WORKFLOW_INVALID, Refused, WorkflowFault
from trimaran.tasks.runtime.suspects import PROCESS_ENDED
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
_FIELDS = "detail|remedy|title|trouble|not_ready_reason"
_TEXT = rf"""(?:str\()?(?:[\w.]*\b(?:{_FIELDS})\b|[\w.]+(?:\[|\.get\()"(?:detail|remedy|title)")"""
_ERROR = r"str\((?:error|rejection|refused|failure|problem)[\w.]*\)"
SEARCH = re.compile(
    rf"""(?:"[^"]+"|(?<!for )\b[\w.]+) (?:not )?in \(?(?:{_TEXT}|{_ERROR})"""
    rf"|(?:{_TEXT}[])]*|{_ERROR})\.(?:starts|ends)with"
    r"|\.(?:detail|remedy|title|message)\??\.(?:includes|startsWith|endsWith|match)"
)
ALLOWED = {
    "api/access/seal_check.py": (1, "a shared constant"),
    "api/native/workflows/nodes.py": (1, "the replicated values of WorkflowFault"),
    "api/push/sender.py": (1, "shared constants, which aiohttp has joined into one text"),
    "cluster/diagnosis/status.py": (2, "shared constants, in the refusals that a peer sends as text"),
    "cluster/runtime/process.py": (1, "an error of uvloop"),
    "storage/database/snapshots.py": (1, "an error of LMDB"),
    "trimaran/cli/definitions/": (2, "the choice of the line and of the advice that an error shows"),
}
"""The number of searches that a file may have, and their subject."""


def test_source_does_not_search_the_text_of_errors():
    paths = [path for name in ("api", "cluster", "storage", "trimaran") for path in (ROOT / name).rglob("*.py")]
    is_candidate = re.compile(r" in |[sS][wW]ith\(|\.includes|\.match").search
    names_text = re.compile(rf"{_FIELDS}|str\(|\.message").search
    for path in [*paths, *(ROOT / "clients/typescript/src").glob("*.ts")]:
        lines = filter(names_text, filter(is_candidate, path.read_text().splitlines()))
        found = [line for line in lines if SEARCH.search(line) and not line.lstrip().startswith(("#", '"""'))]
        allowed = sum(count for place, (count, _) in ALLOWED.items() if str(path).startswith(f"{ROOT}/{place}"))
        assert len(found) <= allowed, f"{path}: use an exception class, or a problem's type or subtype: {found}"


async def test_error_subtypes_tell_the_limits_of_a_queue_apart():
    async def subtype(path, document):
        with pytest.raises(APIError) as raised:
            await client.request("POST", f"/v1/queues/small/{path}", document)
        return raised.value.problem["subtype"]

    async with InMemoryCluster() as client:
        await client.queue("small").create(bytes_max=1024, messages_max=1)
        large = {"body": "x" * 2000}
        assert await subtype("messages", {"messages": [large]}) == "bytes-max"
        assert await subtype("messages", {"messages": [{"body": "x"}] * 2}) == "messages-max"
        assert await subtype(f"workflows/{'a' * 32}", {"nodes": [{"message": large}]}) == "bytes-max"


def test_phrases_that_nodes_and_workers_of_two_releases_exchange_are_unchanged():
    assert LOST_WRITES == "lost-writes.txt: "
    assert CONFLICTING_HISTORIES == "conflicting histories"
    assert ADD_IT == "add it with trimaran cluster add"
    assert UNREADABLE == "the target was encrypted with another seal key"
    assert UNKNOWN_AUTHORITY == "check that both nodes use the same certificate authority or the same seal key"
    assert (PROCESS_ENDED, POSTPONED) == ("its process ", "waiting to run apart from other jobs whose worker died")
    refusals = [Refused(WORKFLOW_INVALID, detail=fault.value) for fault in WorkflowFault]
    assert {refused_part(each).document["subtype"]: each.detail for each in refusals} == {
        "too-many-queues": "the workflow uses too many queues",
        "too-deep": "it is nested too deep",
        "too-many-nodes": "the workflow would have too many nodes",
        "outside-parent": "it ends after its chain or group",
        "out-of-order": "it is not the next node",
        "bytes-max": "its message exceeds the bytes_max of queue",
        "quota": "the workflow is larger than the whole stored_bytes quota of",
    }


def test_container_advice_recognizes_a_missing_storage_key(tmp_path, monkeypatch):
    monkeypatch.setenv(container.VARIABLE, "true")
    with pytest.raises(StorageKeyError) as raised:
        find_key(tmp_path, [], "0123")
    assert "encrypted.yaml" in container.with_container_advice(str(raised.value))
