"""Disaster recovery from the data directory of a stopped node."""

from __future__ import annotations

import io
import json
import os
import sys
from pathlib import Path

import pytest

from trimaran.cli.main import run
from trimaran.cluster.raft.enrollment import REMOVED_META
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.membership import Membership
from trimaran.cluster.replica.identity import claim_directory
from trimaran.cluster.replica.recovery import survivor
from trimaran.cluster.replica.side_files import DamageRecord, read_members, write_damage_record, write_members
from trimaran.storage.base.disk import lock_directory
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.operations.entry import encode_entry

PEERS = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}
AT_MS = 1_700_000_000_000


class Terminal(io.StringIO):
    """Standard input that appears to be an interactive terminal."""

    def isatty(self) -> bool:
        return True


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """Create the data of n1: two shards with two entries each, none known to be committed."""
    identity = claim_directory(tmp_path, "n1", PEERS)
    for shard in range(2):
        name = f"shard {shard} of node n1 of cluster {identity.cluster}"
        store = DiskStore(tmp_path / f"shard-{shard}", bytes_max=2**26, identity=name)
        store.begin()
        journal = Journal(store, 1000)
        for index in (2, 3):
            journal.append(index, 7, encode_entry(AT_MS + index, []))
        store.commit()
        store.close()
    return tmp_path


def recover(
    data: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, *flags: str, typed: str = ""
) -> tuple[int, str, str]:
    monkeypatch.setattr(sys, "stdin", Terminal(typed) if typed else io.StringIO())
    code = run(["recover", "--data", str(data), *flags])
    return code, *capsys.readouterr()


def memberships(data: Path) -> list[Membership]:
    with survivor(data) as node:
        return [found.membership for found in node.summarize()]


def test_recover_shows_the_state_and_changes_nothing(
    data: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    before = memberships(data)
    code, shown, _ = recover(data, capsys, monkeypatch, "--json")
    facts = json.loads(shown)["shards"]
    assert code == 0
    assert [(each["shard"], each["last_term"], each["last_index"]) for each in facts] == [(0, 7, 3), (1, 7, 3)]
    assert facts[0]["last_entry_at"] == "2023-11-14T22:13:20.003Z"
    assert facts[0]["voters"] == ["n1", "n2", "n3"]
    code, shown, _ = recover(data, capsys, monkeypatch)
    assert "n1, n2, n3" in shown
    assert memberships(data) == before


@pytest.mark.parametrize("typed", ["", "yes\n", "n1\n"], ids=["there is no terminal", "yes", "the node's name"])
def test_recover_does_nothing_without_the_cluster_name(
    typed: str, data: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    before = memberships(data)
    assert recover(data, capsys, monkeypatch, "--force", "--address", "h:1", typed=typed)[0] == 2
    assert recover(data, capsys, monkeypatch, "--force", "--address", "h:1", "--confirm", "n1")[0] == 2
    assert memberships(data) == before


def test_recover_does_not_accept_confirmation_from_a_pipe(
    data: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (before, _) = memberships(data)
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{before.cluster}\n"))
    assert run(["recover", "--data", str(data), "--force", "--address", "h:1"]) == 2
    assert f"add --confirm {before.cluster}" in capsys.readouterr().err
    assert memberships(data)[0] == before


def test_recover_warns_of_data_loss_before_the_prompt(
    data: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_damage_record(data / "shard-1", DamageRecord("a checksum is wrong"))
    with survivor(data) as node:
        node.shards[0].store.begin()
        node.shards[0].store.set_meta(REMOVED_META, b"1")
        node.shards[0].store.commit()
    _, _, output = recover(data, capsys, monkeypatch, "--force", "--address", "h:1", typed="no\n")
    before, requested, _ = output.partition("Type the cluster's name")
    assert requested
    for words in (
        "log ends with entry 3 of term 7 at 2023-11-14T22:13:20.003Z",
        "Later writes are LOST",
        "2 entries here are not known to be acknowledged",
        "NOT COMPLETE",
        "shard 1: this store is DAMAGED: a checksum is wrong",
        "shard 0: the cluster had REMOVED this node",
        "n2, n3 can never rejoin",
        "if a majority of them restarts, it will serve clients as the old cluster",
    ):
        assert words in before


def test_recover_moves_all_shards_to_the_same_new_cluster(
    data: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    old = memberships(data)[0].cluster
    code, _, output = recover(data, capsys, monkeypatch, "--force", "--address", "h:1", typed=f"{old}\n")
    assert code == 0
    first, second = memberships(data)
    assert first == second == Membership(first.cluster, {"n1": "h:1"}, {}, ("n2", "n3"))
    assert first.cluster != old
    assert f"n1 is now the only node of cluster {first.cluster}" in output
    assert read_members(data / "shard-0") == read_members(data / "shard-1") == first, "whom it asks if it is damaged"

    # After an interruption between two shards, or when in doubt, repeat the command with the cluster's new name.
    assert recover(data, capsys, monkeypatch, "--force", "--confirm", old)[0] == 2
    write_members(data / "shard-0", Membership(old, {"n1": "older:1"}))
    assert recover(data, capsys, monkeypatch, "--force", "--confirm", first.cluster)[0] == 0
    again, also = memberships(data)
    assert again == also
    assert again.cluster not in (old, first.cluster)
    assert again.members == {"n1": "h:1"}


def test_recover_uses_the_address_saved_beside_the_store(
    data: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    old = memberships(data)[0].cluster
    write_members(data / "shard-0", Membership(old, PEERS))
    assert recover(data, capsys, monkeypatch, "--force", "--confirm", old)[0] == 0
    assert memberships(data)[1].members == {"n1": PEERS["n1"]}


def test_recover_rejects_unrecoverable_data_with_a_reason(
    data: Path,
    tmp_path_factory: pytest.TempPathFactory,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lock = lock_directory(data / "shard-1")
    code, _, output = recover(data, capsys, monkeypatch, "--force")
    assert (code, "is in use" in output) == (1, True)
    os.close(lock)
    code, _, output = recover(data, capsys, monkeypatch, "--force")
    assert (code, "give its --raft with --address" in output) == (2, True), "nobody has remembered it"
    code, _, output = recover(data, capsys, monkeypatch, "--force", "--address", "nowhere")
    assert (code, "--address: 'nowhere' is not an address" in output) == (2, True)
    empty = tmp_path_factory.mktemp("empty")
    assert recover(empty, capsys, monkeypatch)[0] == 1
    claim_directory(empty, "n1", PEERS)
    code, _, output = recover(empty, capsys, monkeypatch)
    assert (code, "has no store" in output) == (1, True)
