"""One replica's scrub, with background reads that end when the test says so."""

import struct

from structlog.testing import capture_logs

from tests.cluster.replica.fakes import Fake, Mail, calls, table
from trimaran.cluster.raft.journal import MARK_KIND
from trimaran.cluster.raft.messages import Digest
from trimaran.cluster.replica.scrub import DIGESTS_KEPT, SPAN_TIMEOUT_S, Scrub, ScrubCounters, ScrubSettings
from trimaran.storage.base.digests import SpanDigest
from trimaran.storage.base.protocols import DamageError
from trimaran.storage.database.formats import FORMAT_MAX, FORMAT_MIN
from trimaran.storage.database.memory_store import MemoryStore


def marker(pass_ms, key=b""):
    return struct.pack("<BQ", MARK_KIND, pass_ms) + key


class Read:
    ready = is_closed = False

    def end(self, next_key=b"", error=None):
        self.ready, self.next_key, self.error = True, next_key, error

    def close(self):
        self.is_closed = True

    @property
    def result(self):
        if self.error:
            raise self.error
        return SpanDigest((0, 0), b"x", self.next_key, 1, 200)


class Rig(Scrub):
    """The scrub of a, which applied the first marker of pass 1000 at index 5, at 100 s."""

    def __init__(self, voters="abc", damaged=""):
        self.spans, self.checks, self.mail = [], [], Mail()
        store = Fake(
            MemoryStore, start_digest=lambda *_: self.read(self.spans), start_check=lambda _: self.read(self.checks)
        )
        peers = {"voters": lambda: voters, "connected": lambda: "bcd", "damaged_nodes": lambda: damaged}
        super().__init__("a", store, ScrubSettings(500, 100), ScrubCounters(), send=self.mail, term=lambda: 3, **peers)
        self.mark(5, 1000)
        assert calls(store, "request_checkpoint")

    def read(self, reads):
        reads.append(Read())
        return reads[-1]

    def mark(self, index, pass_ms, key=b""):
        self.on_marker(index, marker(pass_ms, key))
        assert self.due(9000, 900) is None
        self.after_commit(1100, 100)

    def end(self, read, *result):
        read.end(*result)
        self.after_commit(1100, 100)

    def hear(self, index=5, **digests):
        for node, digest in digests.items():
            self.on_digest(node, Digest(3, index, 1000, FORMAT_MAX, digest), 100)


@table(
    "voters, damaged, digests, verdict",
    outvoted=("abc", "", {"b": b"y", "c": b"y"}, "damage"),
    in_the_majority=("abc", "", {"b": b"x", "c": b"y"}, "others"),
    without_own_digest=("bcd", "a", {"b": b"y", "c": b"x", "d": b"y"}, "others"),
    learner=("abc", "", {"b": b"y", "d": b"y"}, "open"),
    only_learners=("b", "", {"d": b"y"}, "open"),
    damaged_voter=("abc", "c", {"b": b"y", "c": b"y"}, "open"),
    half=("abcd", "", {"b": b"y", "c": b"y"}, "open"),
)
def test_scrub_verdict_needs_a_majority_of_healthy_voters_and_is_logged_once(voters, damaged, digests, verdict):
    scrub = Rig(voters, damaged)
    scrub.end(scrub.spans[0])
    scrub.hear(**digests)
    with capture_logs() as logs:
        for now_s in 110, 111, 112:
            scrub.after_commit(1100, now_s)
            assert bool(scrub.damage) == (verdict == "damage")
            assert bool(scrub.disagreement) == (verdict == "open" and now_s > 110)
    assert [log.get("nodes") for log in logs] == {"damage": [], "others": [["c"]], "open": [None]}[verdict]
    assert (scrub.due(1499, 200), scrub.due(1500, 200)) == (None, None if scrub.damage else marker(1500))


@table(
    "heard, damaged, due_s",
    all_replicas=("bcd", "", 102),
    one_damaged=("bd", "c", 102),
    silent_voter=("bd", "", 100 + SPAN_TIMEOUT_S),
    silent_learner=("bc", "", 100 + SPAN_TIMEOUT_S),
    itself_damaged=("", "a", 100 + SPAN_TIMEOUT_S),
)
def test_next_span_waits_for_the_rate_limit_and_the_digests_of_healthy_replicas(heard, damaged, due_s):
    scrub = Rig(damaged=damaged)
    assert scrub.due(1100, 200) is None
    scrub.end(scrub.spans[0], b"k")
    scrub.hear(**dict.fromkeys(heard, b"x"))
    assert (scrub.due(1100, due_s - 0.1), scrub.due(1100, due_s)) == (None, marker(1000, b"k"))


def test_proposed_marker_and_requested_pass_end_with_the_leadership():
    scrub = Rig()
    scrub.end(scrub.spans[0])
    scrub.request_pass()
    scrub.proposed(6, marker(1000, b"k"))
    assert scrub.due(1500, 200) is None
    scrub.mark(6, 1000, b"k")
    scrub.end(scrub.spans[1])
    assert scrub.due(1100, 200) == marker(1100)
    scrub.proposed(7, marker(1000, b"k"))
    scrub.stop_leading()
    assert (scrub.due(1100, 200), scrub.due(1500, 200)) == (None, marker(1500))


@table(
    "pass_ms, key, passes",
    next_span=(1000, b"k", 0),
    repeated_span=(1000, b"", 1),
    next_pass=(2000, b"", 1),
)
def test_new_marker_replaces_a_slow_digest_and_a_skipped_span_forfeits_the_pass(pass_ms, key, passes):
    scrub = Rig()
    scrub.mark(6, pass_ms, key)
    scrub.verify_log()
    assert ([read.is_closed for read in scrub.spans], len(scrub.checks)) == ([True, False], 1)
    scrub.end(scrub.spans[1])
    scrub.end(scrub.checks[0])
    assert scrub.counters.passes == passes


@table(
    "cause, counts",
    clean=(None, (400, 1, 1000, 1100, 1)),
    known=("known", (200, 1, 1000, 1100, 0)),
    new=("bad", (0,) * 5),
)
def test_pass_is_counted_once_both_the_state_and_the_log_were_read(cause, counts):
    scrub = Rig()
    counters = scrub.counters
    counters.known_state_cause = "known"
    scrub.end(scrub.spans[0], b"", cause and DamageError(cause, [4]))
    assert (counters.passes, scrub.is_reading, len(scrub.mail)) == (0, True, 0 if cause else 3)
    scrub.spans[0].end()
    for _ in range(2):
        scrub.end(scrub.checks[0])
    assert (counters.bytes, counters.passes, counters.began_ms, counters.ended_ms, counters.clean_passes) == counts
    assert (scrub.damage, scrub.damaged_entries) == (("bad", {4}) if cause == "bad" else (None, set()))


@table("next_pass", alone=(False,), next_pass_has_begun=(True,))
def test_logged_duration_of_a_pass_excludes_the_time_before_this_replica_joined_it(next_pass):
    scrub = Rig()
    scrub.end(scrub.spans[0], b"k")
    scrub.on_marker(6, marker(1000, b"k"))
    scrub.after_commit(3_600_000, 101)
    scrub.spans[1].end()
    scrub.after_commit(3_600_000, 101)
    if next_pass:
        scrub.on_marker(7, marker(3_601_000))
    scrub.checks[0].end()
    with capture_logs() as logs:
        scrub.after_commit(3_601_500, 102.5)
    assert [(log["event"], log["took_ms"]) for log in logs] == [("scrub finished", 2500)]


@table("own_is_disputed, later_are_disputed", calm=(False, False), one_dispute=(True, False), all_disputed=(True, True))
def test_digests_of_recent_markers_and_recent_disputes_are_resent(own_is_disputed, later_are_disputed):
    scrub = Rig()
    scrub.end(scrub.spans[0])
    scrub.hear(b=b"y" if own_is_disputed else b"x")
    for count in range(1, DIGESTS_KEPT + 1):
        scrub.hear(5 + count, b=b"x", c=b"y" if later_are_disputed else b"x")
        scrub.mail.clear()
        scrub.connected("b")
        is_kept = count < DIGESTS_KEPT or own_is_disputed != later_are_disputed
        assert scrub.mail == [("b", Digest(3, 5, 1000, FORMAT_MIN, b"x"))] * is_kept


def test_finished_pass_and_its_verdict_are_reported_in_the_same_tick():
    """`trimaran scrub` takes its result from the first report that shows the pass as finished."""
    scrub = Rig()
    scrub.hear(b=b"y", c=b"z")
    for passes, states_differ in (1, True), (2, False):
        scrub.end(scrub.checks[-1])
        scrub.end(scrub.spans[-1])
        assert (scrub.counters.passes, bool(scrub.disagreement)) == (passes, states_differ)
        scrub.mark(6, 2000)


def test_disagreement_lasts_until_a_later_pass_has_finished():
    scrub = Rig()
    scrub.hear(b=b"y")
    for is_reported in True, False:
        scrub.end(scrub.spans[-1])
        scrub.end(scrub.checks[-1])
        scrub.after_commit(1100, 111)
        assert bool(scrub.disagreement) is is_reported
        scrub.mark(6, 2000)


@table("has_missed_a_span, has_reconnected", in_step=(False, False), missed=(True, False), restarted=(False, True))
def test_leader_does_not_wait_for_a_replica_that_cannot_finish_the_pass(has_missed_a_span, has_reconnected):
    damaged = {"d"} if has_missed_a_span else set()
    scrub = Rig(damaged=damaged)
    scrub.end(scrub.spans[0], b"k")
    scrub.hear(b=b"x", c=b"x", d=b"x")
    assert scrub.due(1100, 102) == marker(1000, b"k")
    damaged.clear()
    scrub.mark(6, 1000, b"k")
    if has_reconnected:
        scrub.connected("d")
    scrub.end(scrub.spans[1], b"m")
    scrub.hear(6, b=b"x", c=b"x")
    assert scrub.due(1100, 102) == (marker(1000, b"m") if has_missed_a_span or has_reconnected else None)
