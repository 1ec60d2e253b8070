"""`cluster may-stop` and `cluster upgrade`, against scripted responses to `GET /v1/cluster`."""

import io
import json

import pytest

from trimaran.cli import upgrade
from trimaran.cli.main import run
from trimaran.cli.terminal import polling
from trimaran.cli.terminal.client import Client, Unavailable
from trimaran.cli.terminal.quick_connection import QuickConnection
from trimaran.storage.levels import LEVEL_MAX, LEVEL_SERVED

pytestmark = pytest.mark.slow

OLD, NEW = LEVEL_SERVED, LEVEL_MAX
NO_SEAL_KEY = {"keys": [], "nodes": []}


def member(name, **fields):
    healthy = {"reachable": True, "role": "voter", "held_index": 100, "copy_percent": None, "trouble": None}
    return {"name": name, **healthy, "release": "new", "level_max": NEW} | fields


def cluster(*nodes, leader="n1", level=OLD):
    return {"node": "n1", "nodes": list(nodes), "shards": [{"shard": 0, "leader": leader}], "level": level}


def three(**n3):
    return cluster(member("n1"), member("n2"), member("n3", **n3))


class Script:
    """Returns `answers` in turn and then repeats the last. Each pause of the command advances its clock."""

    def __init__(self):
        self.answers, self.writes, self.now_s = [], [], 0.0

    def request(self, method, path, content=None, returns=object):
        if method != "GET":
            self.writes.append((method, path, content))
            return content
        if path != "/v1/cluster":
            return {
                "key_id": None,
                "nodes": [],
                "seal": NO_SEAL_KEY,
                "problems": [],
                "queues": [],
                "owners": [],
                "topics": [],
            }
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer

    def monotonic(self):
        return self.now_s

    def sleep(self, duration_s):
        self.now_s += duration_s


@pytest.fixture
def script(monkeypatch):
    script = Script()
    monkeypatch.setattr(Client, "request", script.request)
    monkeypatch.setattr(polling, "time", script)
    return script


@pytest.mark.parametrize(
    ("n3", "reason"),
    [
        ({"reachable": False}, "n3 is unreachable"),
        ({"trouble": "no leader is known"}, "n3 is not ready (no leader is known)"),
        ({"copy_percent": 40}, "n3 is catching up from a snapshot (40 %)"),
        ({"held_index": 99}, "n3 is catching up (entry 99 of 100)"),
        ({"held_index": None}, "n3 is catching up (entry 0 of 100)"),
    ],
)
def test_may_stop_refuses_while_the_majority_needs_the_node(script, capsys, n3, reason):
    script.answers = [three(**n3)]
    assert run(["cluster", "may-stop", "n2", "--json"]) == 1
    assert json.loads(capsys.readouterr().out) == {"node": "n2", "may_stop": False, "reasons": [reason]}
    assert run(["cluster", "may-stop", "n3"]) == 0


@pytest.mark.parametrize(
    ("check_s", "n3_fails_s", "reasons"),
    [(1, 99, ["lost"]), (4, 99, ["lost"]), (99, 99, []), (99, 9, ["n3"])],
    ids=["idle", "busy", "frozen", "frozen, and a peer fails meanwhile"],
)
def test_may_stop_decides_after_a_new_check_of_the_key_files(script, monkeypatch, capsys, check_s, n3_fails_s, reasons):
    def request(method, path, returns):
        checks = int(script.now_s // check_s)
        state = "key-missing" if checks >= 2 else "current"  # the first check had read the file before its loss
        node = {"node": "n2", "state": state, "check_number": 7 + checks, "next_step": "lost"}
        keys = {"key_id": "key", "nodes": [node], "seal": NO_SEAL_KEY, "problems": []}
        return three(reachable=script.now_s < n3_fails_s) if path == "/v1/cluster" else keys

    monkeypatch.setattr(Client, "request", staticmethod(request))
    monkeypatch.setattr(upgrade, "time", script)
    assert run(["cluster", "may-stop", "n2", "--json"]) == len(reasons)
    assert [each.split()[0] for each in json.loads(capsys.readouterr().out)["reasons"]] == reasons


def test_may_stop_counts_only_voters_and_tolerates_one_failure_of_five(script):
    down = member("n4", reachable=False)
    script.answers = [cluster(*three()["nodes"], down, member("n5"))]
    assert run(["cluster", "may-stop", "n2"]) == 0
    script.answers = [cluster(member("n1"), member("n2"), down, member("n5", role="learner"))]
    assert run(["cluster", "may-stop", "n2"]) == 1


def test_may_stop_waits_for_the_index_at_its_start_although_the_leader_moves_on(script):
    later = cluster(member("n1", held_index=900), member("n2"), member("n3", held_index=100))
    script.answers = [Unavailable("refused"), cluster(), *[three(held_index=5)] * 100, later]
    assert run(["cluster", "may-stop", "n2", "--wait", "1m"]) == 0
    assert script.answers == [later]


@pytest.mark.parametrize(
    ("answer", "node", "error"),
    [
        (three(), "n9", "n9 is not a member: name one of n1, n2, n3"),
        (cluster(member("n1")), "n1", "needs three voters"),
    ],
)
def test_may_stop_does_not_wait_when_waiting_cannot_help(script, capsys, answer, node, error):
    script.answers = [answer]
    assert run(["cluster", "may-stop", node, "--wait", "10m"]) == 1
    assert error in capsys.readouterr().err
    assert script.now_s == 0


def test_may_stop_refuses_without_a_leader(script):
    script.answers = [cluster(*three()["nodes"], leader=None)]
    assert run(["cluster", "may-stop", "n2"]) == 1


@pytest.mark.parametrize(
    ("answer", "advice"),
    [
        (three(release="old", level_max=OLD), "Upgrade n3 next"),
        (three(reachable=False, release=None, level_max=None), "Start n3"),
        (cluster(member("n1", level_max=OLD - 1), level=OLD - 1), "Stop all nodes"),
        (cluster(member("n1"), member("n2", reachable=False, level_max=OLD - 1), level=OLD - 1), "Stop all nodes"),
    ],
)
def test_upgrade_names_the_next_step_and_does_not_finish_before_it(script, capsys, answer, advice):
    script.answers = [answer]
    assert run(["cluster", "upgrade"]) == 0
    assert advice in capsys.readouterr().out
    assert run(["cluster", "upgrade", "finish", "--yes"]) == 1
    assert advice in capsys.readouterr().err
    assert not script.writes


@pytest.mark.parametrize(
    ("level", "highest", "finished_level", "can_go_back"),
    [(OLD, [NEW] * 3, NEW, True), (OLD - 1, [OLD] * 3, OLD, False), (OLD - 1, [NEW, OLD, OLD], OLD, False)],
)
def test_upgrade_promises_a_way_back_only_from_a_level_that_is_served(
    script, capsys, level, highest, finished_level, can_go_back
):
    script.answers = [cluster(*(member(f"n{n}", level_max=each) for n, each in enumerate(highest, 1)), level=level)]
    assert run(["cluster", "upgrade"]) == 0
    output = capsys.readouterr().out
    assert ("go back" in output, "trimaran cluster upgrade finish" in output) == (can_go_back, True)
    assert run(["cluster", "upgrade", "finish", "--yes"]) == 0
    assert script.writes == [("PUT", "/v1/cluster/level", {"level": finished_level})]


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize(
    ("flags", "stdin", "code"),
    [(["--yes"], io.StringIO(), 0), ([], Terminal("Y\n"), 0), ([], Terminal("\n"), 1), ([], io.StringIO("y\n"), 2)],
)
def test_upgrade_finish_needs_a_confirmation(script, monkeypatch, flags, stdin, code):
    script.answers = [three()]
    monkeypatch.setattr("sys.stdin", stdin)
    assert run(["cluster", "upgrade", "finish", *flags]) == code
    assert script.writes == ([] if code else [("PUT", "/v1/cluster/level", {"level": NEW})])


@pytest.mark.parametrize(("level", "highest", "code"), [(OLD - 1, OLD - 1, 1), (OLD - 1, OLD, 0), (OLD, NEW, 0)])
def test_command_changes_nothing_on_a_node_that_is_older_than_the_last_release(monkeypatch, level, highest, code):
    """Such a node would drop messages without asking for a confirmation."""
    methods = []

    def respond(connection, url, request):
        methods.append(request.method)
        status = cluster(member("n1"), member("n2", level_max=highest), level=level)
        return status if request.method == "GET" else None

    monkeypatch.setattr(QuickConnection, "send", respond)
    assert run(["queues", "delete", "q", "--yes"]) == code
    assert ("DELETE" in methods) == (code == 0)


def test_upgrade_finish_may_be_repeated(script, capsys):
    script.answers = [cluster(*three()["nodes"], level=NEW)]
    assert run(["cluster", "upgrade", "finish"]) == 0
    assert (capsys.readouterr().out, script.writes) == (f"level {NEW}\n", [])


def with_shard(*replicas, leader="n1", **fields):
    whole = cluster(*(member(f"n{number}") for number in range(1, 6))) | fields
    whole["shards"].append({"shard": 2, "leader": leader, "replicas": list(replicas)})
    return whole


def test_may_stop_waits_for_the_data_replicas_of_the_previous_node(script, capsys):
    def n3_holds(index):
        return with_shard(member("n1", held_index=900), member("n2"), member("n3", held_index=index))

    script.answers = [n3_holds(899)]
    assert run(["cluster", "may-stop", "n2"]) == 1
    assert "shard 2: n3 is catching up (entry 899 of 900)" in capsys.readouterr().err
    assert run(["cluster", "may-stop", "n4"]) == 0, "it has no replica of that shard"
    script.answers = [n3_holds(5), n3_holds(900)]
    assert run(["cluster", "may-stop", "n2", "--wait", "1m"]) == 0


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (with_shard(*three()["nodes"], leader=None), "shard 2: no leader is known"),
        (with_shard(*three()["nodes"], shards_changing=True), "the shards are being changed"),
        (with_shard(member("n1"), member("n2")), "cannot stop without an outage of shard 2"),
    ],
)
def test_may_stop_refuses_for_a_shard_that_is_down_changing_or_too_small(script, capsys, answer, reason):
    script.answers = [answer]
    assert run(["cluster", "may-stop", "n2"]) == 1
    assert reason in capsys.readouterr().err
