"""The rules of a plain queue on both stores, compared with the naive model after every step."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from tests.storage.harness import identifiers_of
from tests.storage.model.comparison import ModelComparison
from tests.storage.model.invariants import timers_of_kind
from tests.storage.model.state import Body
from trimaran.storage import keys
from trimaran.storage.limits import KEY_LATE_MS, KEY_WINDOW_MIN_MS, SESSION_GRACE_MS, SESSION_WINDOW_MS
from trimaran.storage.operations.entry import Forget, Keyed, Operation
from trimaran.storage.operations.queues import DeleteQueue, PurgeQueue, PutQueue
from trimaran.storage.operations.quotas import DeleteQuota, PutQuota
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send, SendKey
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack
from trimaran.storage.records import Quota
from trimaran.storage.settings import DAY_MS, QueueSettings

MINUTE_MS = 60_000

NAMES = st.sampled_from([*"aaaaaaaabbb", "b.fifo", "c", "none"])
BODIES = st.tuples(st.binary(max_size=12), st.sampled_from([b"", b"", b"\x80"]))
BATCHES = st.lists(BODIES, min_size=1, max_size=3) | st.just([(b"small", b""), (b"x" * 70, b"")])
SETTINGS = st.builds(
    QueueSettings,
    lease_ms=st.sampled_from([1000, 5000]),
    body_bytes_max=st.sampled_from([8, 100]),
    retention_ms=st.sampled_from([MINUTE_MS, 3 * MINUTE_MS, 14 * DAY_MS]),
)
SHORT = st.sampled_from([0, 0, 0, 1, 500])
PAUSES = SHORT | st.sampled_from([999, 1000, 4000, MINUTE_MS, 2 * MINUTE_MS, SESSION_WINDOW_MS // 2, SESSION_WINDOW_MS])
TIMES = st.sampled_from([0, 0, 1, 1000, 3000, 2 * MINUTE_MS, 2 * MINUTE_MS])
MORE = st.booleans()
SESSIONS = st.integers(1, 2)
KEYS = st.sampled_from([bytes([number]) * 16 for number in range(4)])
KEY = "TRIMARANKEY00001"
OWNERS = st.sampled_from(["", "", KEY])
FINGERPRINTS = st.sampled_from([b"f" * 16, b"f" * 16, b"g" * 16])
NAMED = st.tuples(KEYS, FINGERPRINTS, OWNERS)


class Rules(ModelComparison):
    """A plain queue with sessions and idempotency keys, including partial runs of due timers."""

    @initialize(first=SETTINGS, second=SETTINGS)
    def begin(self, first: QueueSettings, second: QueueSettings) -> None:
        self.prepare()
        self.add(1, PutQueue("a", first))
        self.add(1, PutQueue("b", second))

    # --- client operations ---

    @rule(session=SESSIONS, queue=NAMES, bodies=BATCHES, more=MORE)
    def send(self, session: int, queue: str, bodies: list[Body], more: bool) -> None:
        self.add(session, Send(queue, len(bodies)), bodies, more=more)

    @rule(session=SESSIONS, queue=NAMES, messages_max=st.integers(1, 9), lease_ms=TIMES, more=MORE)
    def receive(self, session: int, queue: str, messages_max: int, lease_ms: int, more: bool) -> None:
        self.tokens += 1
        self.add(session, Receive(queue, messages_max, lease_ms, self.tokens), more=more)

    @rule(session=SESSIONS, queue=NAMES, receives=st.integers(2, 9), lease_ms=TIMES, more=MORE)
    def receive_together(self, session: int, queue: str, receives: int, lease_ms: int, more: bool) -> None:
        """Merged receives, for one message each."""
        tokens = [self.tokens + 1 + number for number in range(receives)]
        self.tokens = tokens[-1]
        self.add(session, Receive(queue, receives, lease_ms, tokens[0], others=tokens[1:]), more=more)

    @rule(session=SESSIONS, bodies=BATCHES, off=st.sampled_from([-1, 1, 5]), token=st.sampled_from([0, -1]))
    def malformed(self, session: int, bodies: list[Body], off: int, token: int) -> None:
        self.add(session, Send("a", len(bodies) + off), bodies, more=True)
        self.add(session, Receive("a", 1, 0, token))

    @rule(session=SESSIONS, delay_ms=TIMES, more=MORE, data=st.data())
    def settle(self, session: int, delay_ms: int, more: bool, data: st.DataObject) -> None:
        """Ack, nack or extend claims that are held: whole, in part, several at once."""
        held = self.held()
        if not held:
            return
        tokens = {claim.token for _, claim in held}
        held += [(name, claim) for name, claim in self.claims[-20:] if claim.token in tokens]
        queue = data.draw(st.sampled_from(sorted({name for name, _ in held})))
        claims = [self.part(claim, data) for claim in self.drawn([c for name, c in held if name == queue], data)]
        self.add(session, self.settling(queue, claims, delay_ms, data), more=more)

    @rule(session=SESSIONS, delay_ms=TIMES, more=MORE, data=st.data())
    def settle_wrongly(self, session: int, delay_ms: int, more: bool, data: st.DataObject) -> None:
        """Settle claims that are outdated, too wide, under another token, or invented."""
        queue = data.draw(NAMES)
        claims = []
        for claim in self.drawn([c for name, c in self.claims[-20:] if name == queue] or [Claim(1, 1, 1)], data):
            wide = Claim(claim.token, max(0, claim.message_id - 3), claim.count + 8)
            token = data.draw(st.just(0) | st.integers(1, self.tokens + 1))
            afar = Claim(claim.token, claim.message_id + 10_000, 2)
            claims.append(data.draw(st.sampled_from([claim, wide, Claim(token, wide.message_id, wide.count), afar])))
        self.add(session, self.settling(queue, claims, delay_ms, data), more=more)

    def settling(self, queue: str, claims: list[Claim], time_ms: int, data: st.DataObject) -> Operation:
        late = data.draw(MORE)
        return data.draw(
            st.sampled_from([Ack(queue, claims, late), Nack(queue, claims, late=late), Nack(queue, claims, time_ms)])
            | st.just(Extend(queue, claims, time_ms, late))
        )

    @rule(session=SESSIONS, queue=NAMES, settings=SETTINGS, kind=st.integers(0, 6), more=MORE)
    def administer(self, session: int, queue: str, settings: QueueSettings, kind: int, more: bool) -> None:
        pause = kind % 2 == 0
        owner = "" if more else KEY
        put = PutQueue(queue, settings, pause=pause, owner=owner)
        purge_or_put = PurgeQueue(queue, pause) if kind in (1, 2) else put
        self.add(session, DeleteQueue(queue, more) if kind == 0 else purge_or_put, more=more)

    @rule(pattern=st.sampled_from(["*", "b*", KEY]), queues=st.sampled_from([0, 0, 1, 2]), bytes_=st.booleans())
    def limit(self, pattern: str, queues: int, bytes_: bool) -> None:
        """Set, change and delete quotas. Stored bytes are counted, but never reach the limit here."""
        quota = Quota(pattern, queues=queues, stored_bytes=10**9 * bytes_)
        self.add(1, PutQuota(quota) if queues or bytes_ else DeleteQuota(pattern))

    @rule(
        session=SESSIONS,
        named=NAMED,
        queue=NAMES,
        bodies=BATCHES,
        kind=st.integers(0, 3),
        more=MORE,
    )
    def under_a_key(
        self, session: int, named: tuple[bytes, bytes, str], queue: str, bodies: list[Body], kind: int, more: bool
    ) -> None:
        """An operation without effect does not consume its idempotency key."""
        self.tokens += 1
        held = [claim for name, claim in self.claims[-3:] if name == queue] or [Claim(1, 1, 1)]
        receive = Receive(queue, 3, 0, self.tokens)
        operation = (Send(queue, len(bodies)), receive, PurgeQueue(queue), Ack(queue, held))[kind]
        key, fingerprint, owner = named
        self.add(session, Keyed(key, fingerprint, operation, owner), bodies if kind == 0 else [], more=more)

    @rule(
        session=SESSIONS,
        queue=NAMES,
        requests=st.lists(st.tuples(st.none() | NAMED | NAMED, BATCHES), min_size=1, max_size=3),
        fault=st.sampled_from([(0, 0)] * 8 + [(-1, 0), (1, 0), (0, -1), (0, 1)]),
        more=MORE,
    )
    @precondition(lambda self: self.model.level >= 10)
    def send_combined(
        self,
        session: int,
        queue: str,
        requests: list[tuple[tuple[bytes, bytes, str] | None, list[Body]]],
        fault: tuple[int, int],
        more: bool,
    ) -> None:
        """Requests with and without keys in one send. `fault` is added to each key's position and count."""
        send_keys, bodies = list[SendKey](), list[Body]()
        for named, own in requests:
            send_keys += [SendKey(len(bodies) + fault[0], len(own) + fault[1], *named)] if named else []
            bodies += own
        self.add(session, Send(queue, len(bodies), keys=send_keys), bodies, more=more)

    @rule(back=st.integers(0, 15), session=st.none() | SESSIONS, more=MORE)
    @precondition(lambda self: self.history)
    def retry(self, back: int, session: int | None, more: bool) -> None:
        """Repeat an earlier operation, under the same id or under a new one as through another gateway."""
        old_session, seq, operation, bodies = self.history[-1 - back % len(self.history)]
        if session is not None:
            self.add(session, operation, bodies, more=more)
            return
        self.pending.append((old_session, seq, operation, bodies))
        if not more:
            self.propose()

    @rule(session=SESSIONS, kept=st.integers(0, 6), off=st.sampled_from([None, -1, 0]))
    def forget(self, session: int, kept: int, off: int | None) -> None:
        """A gateway confirms its outcomes, and may retry at the boundary of those that are still stored."""
        below = max(0, self.seqs[session] - kept)
        self.pending.append((session, 0, Forget(below), []))
        if off is not None:
            self.pending += [each for each in self.history if each[:2] == (session, below + off)][-1:]
        self.propose()

    @rule(session=SESSIONS, queue=NAMES, bodies=BATCHES, kind=st.integers(0, 2), more=MORE)
    def live_in_one_entry(self, session: int, queue: str, bodies: list[Body], kind: int, more: bool) -> None:
        """Sent, received and settled in one entry, and then the next is sent."""
        self.tokens += 1
        sent = self.model.queues[queue].next_id if queue in self.model.queues else 1
        claims = [Claim(self.tokens, max(0, sent - 10), 30)]
        self.add(session, Send(queue, len(bodies)), bodies, more=True)
        self.add(session, Receive(queue, 100, 0, self.tokens), more=True)
        self.add(session, (Ack(queue, claims), Nack(queue, claims), Extend(queue, claims, 1000))[kind], more=True)
        self.add(session, Send(queue, len(bodies)), bodies, more=more)

    # --- cluster events ---

    @rule(pause_ms=SHORT, back_ms=st.sampled_from([0, 0, 5000]))
    def propose_backwards(self, pause_ms: int, back_ms: int) -> None:
        """Propose the pending operations in another order, possibly with a timestamp from a slow clock."""
        self.pending.reverse()
        self.propose(pause_ms, back_ms)

    @rule(pause_ms=PAUSES, steps_max=st.integers(1, 4))
    def run_timers_to_the_end(self, pause_ms: int, steps_max: int) -> None:
        self.run_all_timers(pause_ms, steps_max)

    @rule(pause_ms=PAUSES, steps_max=st.integers(1, 3))
    def run_some_timers(self, pause_ms: int, steps_max: int) -> None:
        """The progress of a few timer steps is unspecified, but nothing may happen before it is due."""
        self.now_ms += pause_ms
        self.model.now_ms = now_ms = max(self.model.now_ms, self.now_ms)
        assert self.run_timers_once(steps_max) <= steps_max + 1  # to end a sweep is a step, too
        for name, queue in self.model.queues.items():
            listed = {message.message_id: message for message, _ in self.browsed(self.stores[0], name)}
            for message in list(queue.messages):
                found = listed.pop(message.message_id, None)
                if found is None:
                    if message.state == "delayed":
                        self.model.lifetimes.restart(message, message.due_ms)
                    assert self.model.lifetimes.is_over(queue, message)
                    assert message.due_ms <= now_ms
                    queue.counts.lease_ended += bool(message.token)
                    queue.counts.expired += 1
                    self.model.remove(queue, message, "expired")
                elif found.state == "ready" and message.due_ms:
                    assert message.due_ms <= now_ms
                    queue.counts.lease_ended += bool(message.token)
                    message.requeued |= bool(message.token) and message.attempts > 1
                    if not message.token:
                        self.model.lifetimes.restart(message, message.due_ms)
                    message.ready_ms = message.due_ms
                    message.token = message.due_ms = 0
            assert not listed
        get = self.stores[0].get
        for key, memory in list(self.model.keys.known.items()):
            if not identifiers_of(self.stores[0], keys.idempotency_record_key(key)):
                assert memory.until_ms <= now_ms
                del self.model.keys.known[key]
        for key, due_ms in self.keys_due().items():
            memory = self.model.keys.known[key]
            if due_ms != memory.until_ms:  # the timer is late, so the window is extended
                assert now_ms - memory.until_ms >= KEY_LATE_MS
                assert due_ms == now_ms + KEY_WINDOW_MIN_MS
                memory.until_ms = due_ms
        for number, session in list(self.model.sessions.items()):
            if get(keys.session_key(number)) is None:
                assert session.last_seen_ms + SESSION_WINDOW_MS <= now_ms
                assert self.model.level < 9 or session.grace_until_ms <= now_ms
                del self.model.sessions[number]
        for due_ms, subject in timers_of_kind(self.stores[0], keys.TIMER_SESSION):
            session = self.model.sessions[keys.read_u64(subject)]
            if session.grace_until_ms is None and due_ms > session.last_seen_ms + SESSION_WINDOW_MS:
                assert session.last_seen_ms + SESSION_WINDOW_MS <= now_ms
                assert due_ms == now_ms + SESSION_GRACE_MS
                session.grace_until_ms = due_ms
        self.compare()

    @rule(keep=st.integers(0, 3), crash=st.booleans())
    def compact(self, keep: int, crash: bool) -> None:
        """Truncate the log to what replication and messages need. This must not affect the comparison."""
        self.compact_all(keep)
        for place in self.places if crash else []:
            place.reopen()
        self.compare()


def test_raised_retention_applies_to_messages_that_the_sweep_has_passed() -> None:
    """A rare path: a message is leased during the sweep, released under the new retention, and then expires."""
    life = Rules()
    life.begin(QueueSettings(retention_ms=MINUTE_MS), QueueSettings())
    life.add(1, Send("a", 1), [(b"body", b"")])
    life.add(1, Receive("a", 1, 10 * MINUTE_MS, token=1))
    life.run_timers_to_the_end(MINUTE_MS, 4)
    life.add(1, PutQueue("a", QueueSettings(retention_ms=2 * MINUTE_MS)))
    life.add(1, Nack("a", [Claim(1, 1, 1)], 0))
    assert life.model.queues["a"].count("ready") == 1
    life.run_timers_to_the_end(MINUTE_MS, 4)
    assert life.model.queues["a"].messages == []
    life.teardown()


@pytest.mark.parametrize("is_nacked", [True, False])
def test_receive_ends_at_a_large_requeued_message_at_any_position(is_nacked: bool) -> None:
    """It was requeued behind others, and smaller messages after it would still fit."""
    life = Rules()
    life.begin(QueueSettings(), QueueSettings())
    for body in [b"x" * 50, *[b"small"] * 5]:
        life.add(1, Send("a", 1), [(body, b"")])
    for token in (1, 2):
        life.add(1, Receive("a", 1, 1000, token))
        if is_nacked:
            life.add(1, Nack("a", [Claim(token, 1, 1)], 0))
        else:
            life.run_some_timers(1000, 1)
    life.add(1, Receive("a", 9, 1000, token=3))
    assert [claim.message_id for _, claim in life.claims if claim.token == 3] == [2, 3, 4]
    life.add(1, Receive("a", 9, 1000, token=4))
    assert [claim.message_id for _, claim in life.claims if claim.token == 4] == [1, 5, 6]
    life.teardown()


TestRules = Rules.TestCase
TestRules.settings = settings(max_examples=100, stateful_step_count=50, deadline=None)
