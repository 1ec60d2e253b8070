"""A follower's responses and durable identity, and the messages that need no full tick."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.cluster.raft.exact import TUNING, ExactHarness, eligible_store, follower, leader, open_store
from tests.cluster.raft.harness import payload
from trimaran.cluster.raft import messages
from trimaran.cluster.raft.engine import SnapshotInstalledError
from trimaran.cluster.raft.enrollment import stored_data_id
from trimaran.cluster.raft.entry_parts import EntryAssembler
from trimaran.cluster.raft.host import HostStatus
from trimaran.cluster.raft.journal import ConflictError
from trimaran.cluster.raft.messages import AckReminder, Admit, AppendEntries, AppendResponse, EntryPart, SnapshotNeeded
from trimaran.cluster.raft.voting_eligibility import VotingEligibility, is_eligible, mark_lost

HEARTBEAT = AppendEntries(1, 2, 1, [], 1, 0, 0.0)
NEEDED = SnapshotNeeded(1, 9, 9, ["c", "b"])


def response(node, sender="b", **fields):
    node.tick((sender, replace(HEARTBEAT, **fields)))
    (found,) = node.got(AppendResponse, sender)
    return found.ok, found.match_index, found.part_end


SHORTCUTS = {
    "heartbeat": ("b", {}, True, True),
    "other sender": ("c", {}, False, False),
    "newer term": ("b", {"term": 2}, False, False),
    "entry": ("b", {"entries": [(1, payload("y"))]}, True, False),
    "probe": ("b", {"prev_fingerprint": b"x"}, True, False),
    "earlier index": ("b", {"prev_index": 1}, False, False),
    "other previous term": ("b", {"prev_term": 0}, True, False),
}


@pytest.mark.parametrize(("sender", "fields", "continues", "is_handled"), SHORTCUTS.values(), ids=SHORTCUTS)
def test_heartbeat_needs_no_tick_if_it_changes_nothing(sender, fields, continues, is_handled):
    node, message = follower(), replace(HEARTBEAT, **fields)
    node.sent.clear()
    assert node.engine.continues_log(sender, message) is continues
    assert node.engine.receive_now(sender, message) is bool(node.sent) is is_handled


def test_heartbeat_needs_a_tick_before_a_sync_and_after_silence():
    node, heartbeat = follower(), replace(HEARTBEAT, prev_index=3)
    node.deliver(("b", node.append((2, 1), (1, "y"), term=1)))
    assert not node.engine.receive_now("b", heartbeat)
    node.engine.synced()
    assert node.engine.receive_now("b", heartbeat)
    node.wait(1)
    assert not node.engine.receive_now("b", heartbeat)
    assert node.engine.receive_now("b", Admit(1)) is node.engine.continues_log("b", Admit(1)) is False


def test_removal_is_stored_by_a_full_tick():
    node = follower()
    node.engine.enrollment.mark_removed()
    for is_stored in (False, True):
        assert node.engine.receive_now("b", HEARTBEAT) is node.engine.continues_log("b", HEARTBEAT) is is_stored
        assert ExactHarness(store=node.store.crashed()).engine.enrollment.is_removed is is_stored
        node.tick()


@pytest.mark.parametrize(("clock_ms", "estimate_ms", "slow_s"), [(0, 66, 0), (55, 0, 0.5)])
def test_response_reports_the_clocks_and_the_disk(clock_ms, estimate_ms, slow_s):
    node = follower()
    node.cluster_time_ms, node.estimate_time_ms, node.on_leader_time = lambda: clock_ms, lambda: 66, Mock()
    node.engine.syncs.slow_s = slow_s
    node.deliver(("b", replace(HEARTBEAT, clock_ms=44, echo=7.0)))
    expected = AppendResponse(1, True, 2, 2, 2, 7.0, 0, True, True, clock_ms, 0, estimate_ms, 1, bool(slow_s))
    assert node.sent == [("b", expected)]
    assert response(node, term=0) == (False, 0, 0)
    node.on_leader_time.assert_called_once_with(44, None)


@pytest.mark.parametrize(
    "fields", [{"prev_fingerprint": b"other"}, {"prev_index": 1, "prev_term": 0, "entries": [(1, payload("y"))]}]
)
def test_conflict_in_the_contents_of_an_entry_excludes_the_leader_until_it_reconnects(fields):
    node = follower(contradicted=(report := Mock()))
    assert node.deliver(("b", replace(HEARTBEAT, **fields)), ("b", HEARTBEAT)) == []
    assert (report.call_count, node.engine.core.leader, node.engine.voting.initialized_peers) == (1, None, {"c"})
    node.connect("b")
    assert response(node, prev_fingerprint=node.store.fingerprint(2)) == (True, 2, 0)
    assert response(node, term=2, prev_term=2, prev_fingerprint=b"other") == (False, 0, 0)


def test_conflict_is_raised_for_two_leaders_of_one_term():
    with pytest.raises(ConflictError, match="both lead"):
        leader().deliver(("b", HEARTBEAT))


def test_fence_ends_the_log_unless_it_is_truncated():
    is_fence = payload("fence").__eq__
    node = follower(is_last_entry=is_fence)
    assert response(node, entries=[(1, payload("fence")), (1, payload("y"))]) == (True, 3, 0)
    node = ExactHarness(store=node.store.crashed(), is_last_entry=is_fence)
    assert response(node, prev_index=3, part=EntryPart(1, 9, 0, b"ab")) == (True, 3, 0)
    assert (response(node), node.engine.log.has_applied_fence) == ((True, 2, 0), False)
    assert response(node, term=2, entries=[(2, payload("z"))], commit_index=3) == (True, 3, 0)
    assert not node.engine.log.has_applied_fence
    node.tick(("b", node.append((3, 2), (2, "fence"), (2, "y"), term=2, commit=5)))
    assert (node.engine.log.has_applied_fence, node.log()) == (True, [(1, "x"), (2, "z"), (2, "fence")])
    assert node.deliver(("b", replace(NEEDED, term=3))) == []


def test_parts_are_discarded_when_the_leader_changes():
    node = follower()
    assert response(node, part=EntryPart(1, 4, 0, b"\0a")) == (True, 2, 2)
    assert response(node, "c", term=2, part=EntryPart(1, 4, 2, b"bc")) == (True, 2, 0)


def test_parts_start_again_at_offset_zero_and_are_released_when_complete():
    parts = EntryAssembler()
    arrivals = [(0, b"xyz"), (0, b"ab"), (3, b"d"), (2, b"cd")]
    assert [parts.add(5, EntryPart(1, 4, *each)) for each in arrivals] == [3, 2, 2, 4]
    assert (parts.finish(), parts.finish()) == (b"abcd", b"")


def test_snapshot_is_fetched_for_a_current_leader_until_the_logs_match():
    node = follower()
    assert node.deliver(("c", replace(NEEDED, term=0))) == []
    node.tick(("b", replace(NEEDED, term=2)))
    assert (node.engine.core.current_term, node.sent[0]) == (2, ("b", messages.SnapshotProgress(2, 2, 10, 0)))
    node.disconnect("c")
    response(node, term=2, prev_index=0, prev_term=0)
    assert node.recipients(messages.SnapshotRequest) == "b"
    response(node, term=2)
    assert not node.engine.snapshot_receiver.is_active


def test_snapshot_is_not_fetched_by_a_leader():
    node = follower()
    node.tick(("b", NEEDED), ("b", messages.TimeoutNow(1)))
    node.tick(("b", messages.Vote(2)))
    assert (node.engine.core.is_leader, node.engine.snapshot_receiver.is_active) == (True, False)


def test_snapshot_request_is_refused_by_a_damaged_source_once_it_is_connected():
    node = follower()
    node.status = HostStatus(damaged_replicas=frozenset("a"))
    node.disconnect("c")
    node.tick(("c", messages.SnapshotRequest(1, 7, True, 1, 0, 9)))
    node.connect("c")
    assert node.due_in_s <= 0
    node.tick()
    assert node.sent == [("c", messages.SnapshotChunk(1, 7, refusal="the store of a is damaged"))]


def test_snapshot_rejection_closes_the_copy_and_reaches_the_host():
    node, copy = follower(), Mock(ready=False)
    node.store.start_snapshot, node.on_snapshot_rejected = lambda _: copy, Mock()
    node.tick(("c", messages.SnapshotRequest(1, 7, True, 1, 0, 9)))
    node.deliver(("c", messages.SnapshotRejected(1)))
    assert (copy.close.call_count, node.on_snapshot_rejected.call_count) == (1, 1)


@pytest.mark.parametrize(("term", "is_admitted"), [(1, False), (2, True), (3, False)])
def test_admission_of_a_lost_replica_needs_the_current_term(term, is_admitted):
    node = follower()
    node.tick(("c", AckReminder(2, 3, 2)), ("c", Admit(term)))
    assert is_eligible(node.store.crashed()) is is_admitted


def test_admission_and_reminder_are_ignored_where_they_do_not_apply():
    eligible, blank = follower(), ExactHarness()
    eligible.deliver(("b", Admit(1)))
    eligible.disconnect("b")
    assert eligible.deliver(("c", messages.RequestVote(2, 2, 1, False))) == [("c", messages.Vote(2))]
    blank.tick(("b", AckReminder(1, 3, 1)))
    assert not blank.engine.voting.is_lost


@pytest.mark.parametrize("event", ["lost", "appended", "disconnected", "reset"])
def test_founding_is_ruled_out(event):
    store = open_store()
    if event == "reset":
        mark_lost(store)
    voting = VotingEligibility(store, {"b"})
    voting.connected("b", False)
    if event == "disconnected":
        voting.disconnected("b")
    elif event != "reset":
        getattr(voting, event)()
    assert (voting.may_vote(), voting.initialized) == (False, event in ("lost", "reset"))


def test_peer_that_reconnects_empty_is_no_longer_initialized():
    node = follower()
    node.connect("b")
    assert node.engine.voting.initialized_peers == {"c"}


@pytest.mark.parametrize(
    ("arrivals", "cluster"),
    [
        pytest.param([("b", HEARTBEAT), ("c", replace(HEARTBEAT, term=2))], "b", id="follower"),
        pytest.param([("c", messages.RequestVote(1, 1, 0, False))], "c", id="voter"),
        pytest.param([("b", messages.PreVoteResponse(0, 1, True))], "new", id="candidate"),
    ],
)
def test_cluster_id_is_adopted_once_and_kept(arrivals, cluster):
    node = ExactHarness(belong=lambda peer: peer or "new")
    node.connect("b", "c")
    node.time_out()
    assert node.engine.enrollment.is_blank
    node.tick(*arrivals)
    for engine in (node.engine, ExactHarness(store=node.store.crashed()).engine):
        assert (engine.memberships.latest.cluster, engine.enrollment.is_blank, engine.voting.is_eligible) == (
            cluster,
            False,
            cluster != "b",
        )


def test_replica_that_is_eligible_or_has_entries_is_not_blank():
    node = ExactHarness()
    node.tick(("b", node.append((1, 0), (1, "x"), term=1)))
    assert node.engine.enrollment.is_blank is ExactHarness(store=eligible_store()).engine.enrollment.is_blank is False


def test_data_id_is_drawn_once():
    store = eligible_store()
    assert stored_data_id(store) == ""
    assert ExactHarness(store=store).engine.enrollment.data_id == stored_data_id(store.crashed())
    assert len(stored_data_id(store)) == 16
    store.begin()
    store.set_meta("data", b"\xab")
    store.commit()
    assert ExactHarness(store=store).engine.enrollment.data_id == "ab"


def test_engine_must_be_a_member():
    with pytest.raises(ValueError, match="not among the members"):
        ExactHarness("bc")


def test_quorum_of_a_follower_is_a_live_leader_or_a_connected_majority():
    node = follower("abcde")
    node.disconnect("c", "d", "e")
    assert node.engine.has_quorum
    node.wait(1)
    assert not node.engine.has_quorum
    node.connect("c")
    assert node.engine.has_quorum


def test_part_of_the_last_entry_is_acknowledged_as_that_entry():
    assert response(follower(), prev_index=1, prev_term=0, part=EntryPart(1, 2, 0, b"\0")) == (True, 2, 0)


def fetching():
    node, installer = follower(), Mock(bodies_upto=10, min_snapshot_index=0, is_busy=False, checked=False)
    node.store.start_install = lambda: installer
    node.tick(("b", NEEDED))
    return node, installer


def test_snapshot_bodies_are_compared_with_the_leaders_commit_index():
    node, installer = fetching()
    for is_discarded in (False, True):
        node.deliver(("b", replace(NEEDED, last_index=20)))
        assert installer.forget.called is is_discarded
        node.wait(11)


def test_snapshot_verification_is_polled_by_full_ticks_and_ends_the_engine():
    node, installer = fetching()
    (request,) = node.got(messages.SnapshotRequest)
    node.tick(("c", messages.SnapshotChunk(1, request.number, messages.StateHeader(1, 10, 1, 1), 0, b"s")))
    assert (node.engine.continues_log("b", HEARTBEAT), node.due_in_s) == (False, TUNING.snapshot_poll_s)
    installer.checked = True
    with pytest.raises(SnapshotInstalledError):
        node.tick()
