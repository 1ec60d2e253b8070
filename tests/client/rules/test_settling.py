"""Rules 11 and 14: the requests that settle a message, and the meaning of their results."""

import asyncio

import pytest

from tests.client.rules.cluster import LOST, NOT_DONE, OK, STALE, Cluster, Reply, problem
from tests.client.rules.consumers import Consumer, hold, process
from trimaran.client.errors import DeadLetter, LeaseLost, RetryLater


class UnprintableError(Exception):
    def __repr__(self) -> str:
        raise RuntimeError


class Abort(BaseException):
    pass


@pytest.mark.parametrize(
    ("method", "options", "kind", "fields"),
    [
        ("ack", {}, "ack", {}),
        ("ack", {"note": "n"}, "ack", {"notes": {"r1": "n"}}),
        ("nack", {}, "nack", {"reason": ""}),
        ("nack", {"reason": "r", "delay": 1.5}, "nack", {"reason": "r", "delay_ms": 1500}),
        ("nack", {"delay": 0}, "nack", {"reason": "", "delay_ms": 0}),
        ("release", {}, "nack", {"reason": "", "delay_ms": 0, "failed": False}),
        ("release", {"reason": "r", "delay": 2}, "nack", {"reason": "r", "delay_ms": 2000, "failed": False}),
        ("dead_letter", {"reason": "r"}, "nack", {"reason": "r", "give_up": True}),
    ],
)
def test_settling_sends_one_request_and_ends_the_extensions(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, method: str, options: dict, kind: str, fields: dict
) -> None:
    cluster.put()
    (message,) = cluster.blocking_client().queue("q").receive_batch(lease=3)
    with message:
        getattr(message, method)(**options)
        cluster.advance(2)
    assert [(call.kind, call.body) for call in cluster.calls()[1:]] == [(kind, {"receipts": ["r1"]} | fields)]
    assert not caplog.messages


@pytest.mark.parametrize("logs_failure", [True, False])
@pytest.mark.parametrize(
    ("error", "fields", "levels"),
    [
        (ValueError("bad"), {"reason": "ValueError('bad')"}, ["ERROR"]),
        (UnprintableError(), {"reason": "UnprintableError"}, ["ERROR"]),
        (RetryLater(5, "busy"), {"reason": "busy", "delay_ms": 5000, "failed": False}, []),
        (DeadLetter("never"), {"reason": "never", "give_up": True}, ["WARNING"]),
        (
            asyncio.CancelledError(),
            {"reason": "RuntimeError('the block raised CancelledError, but the consumer was not cancelled')"},
            ["ERROR"],
        ),
    ],
)
def test_failed_block_is_nacked_and_logged(
    cluster: Cluster,
    caplog: pytest.LogCaptureFixture,
    error: BaseException,
    fields: dict,
    levels: list,
    logs_failure: bool,
) -> None:
    (message,) = hold(cluster)
    message.logs_failure = logs_failure
    cluster.run(process(message, error))
    (body,) = [dict(call.body) for call in cluster.calls("ack", "nack")]
    assert ("in process" in body.pop("traceback", "")) == (not isinstance(error, RetryLater))
    assert body == {"receipts": ["r1"]} | fields
    assert [record.levelname for record in caplog.records] == (levels if logs_failure else [])


@pytest.mark.parametrize(
    ("kind", "is_released"),
    [
        (KeyboardInterrupt, True),
        (SystemExit, True),
        (GeneratorExit, True),
        (Abort, False),
        (asyncio.CancelledError, False),
    ],
)
def test_interrupted_block_loses_an_attempt_unless_the_consumer_is_stopping(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, kind: type, is_released: bool
) -> None:
    cluster.put()
    (message,) = cluster.blocking_client().queue("q").receive_batch()
    with pytest.raises(kind), message:
        raise kind
    assert (cluster.receipts("nack"), bool(cluster.released), caplog.messages) == (["r1"], is_released, [])


def test_failed_block_does_not_nack_a_settled_message(cluster: Cluster) -> None:
    (message,) = hold(cluster)
    cluster.run(message.ack())
    cluster.run(process(message, ValueError()))
    assert not cluster.calls("nack")


HEADER = "Traceback (most recent call last):"
FRAME = '\n  File "' + "x" * 91
REASONS = {
    "invalid": ("\ud800" + "é" * 2000, "?" + "é" * 499),
    "frames-only": (FRAME * 11, FRAME * 10),
    "header-only": (f"{HEADER}\n{'x' * 1000}", f"{HEADER}\n{'x' * 965}"),
    "fits": (HEADER + FRAME * 9 + "e" * 66,) * 2,
    "deep": (HEADER + FRAME * 20 + "e" * 60, f"{HEADER}\n  ...{FRAME * 9}{'e' * 60}"),
    "deeper": (HEADER + FRAME * 20 + "e" * 61, f"{HEADER}\n  ...{FRAME * 8}{'e' * 61}"),
    "long-error": (HEADER + FRAME * 2 + "e" * 2000, f"{HEADER}\n  ...{FRAME}{'e' * 860}"),
}


@pytest.mark.parametrize(("given", "sent"), REASONS.values(), ids=REASONS)
def test_nack_reason_is_at_most_1000_bytes_of_valid_unicode(cluster: Cluster, given: str, sent: str) -> None:
    cluster.run(hold(cluster)[0].nack(given))
    assert cluster.values("nack", "reason") == [sent]


@pytest.mark.parametrize("earlier", [[], [NOT_DONE]])
@pytest.mark.parametrize(("method", "kind"), [("ack", "ack"), ("nack", "nack"), ("note", "extend")])
def test_stale_result_is_a_lost_lease(cluster: Cluster, method: str, kind: str, earlier: list) -> None:
    cluster.script(kind, *earlier, STALE)
    with pytest.raises(LeaseLost):
        cluster.run(getattr(hold(cluster)[0], method)("text"))
    assert cluster.calls()[-1].kind == kind


@pytest.mark.parametrize(("reply", "error"), [(problem(404), None), (OK, LeaseLost)])
def test_stale_ack_after_a_retry_succeeded_if_the_message_is_gone(
    cluster: Cluster, reply: Reply, error: type | None
) -> None:
    cluster.script("ack", LOST, STALE)
    cluster.script("1", reply)
    (found,) = cluster.gather(hold(cluster)[0].ack())
    assert (found and type(found), cluster.calls()[-1].line) == (error, "GET /v1/queues/q/messages/1")


def test_stale_nack_after_a_retry_is_no_error(cluster: Cluster) -> None:
    cluster.script("nack", LOST, STALE)
    assert cluster.gather(hold(cluster)[0].nack()) == [None]


def test_note_is_stored_by_an_extension(cluster: Cluster) -> None:
    cluster.run(hold(cluster)[0].note("half"))
    assert cluster.bodies("extend") == [{"receipts": ["r1"], "lease_ms": 6000, "notes": {"r1": "half"}}]


def test_rejected_ack_is_a_logged_failure_of_the_block(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    (message,) = hold(cluster)
    message.result = "huge"
    message.logs_failure = False
    cluster.script("ack", problem(413))
    cluster.run(process(message))
    assert cluster.values("ack", "notes") == [{"r1": "huge"}]
    assert cluster.values("nack", "reason")[0].startswith("TooLarge")
    assert caplog.messages == ["processing <message 1, attempt 1> from q failed"]


@pytest.mark.parametrize("prefetch", [1, 2])
@pytest.mark.parametrize(
    ("replies", "cause"), [([OK], ""), ([STALE], "lease was lost"), ([NOT_DONE] * 3, "no node"), ([LOST, STALE], "")]
)
def test_failed_ack_is_logged_and_the_consumer_goes_on(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, prefetch: int, replies: list, cause: str
) -> None:
    cluster.put(2)
    cluster.script("ack", *replies)
    cluster.script("1", problem(404))
    consumer = Consumer(cluster, cluster.client(retry_timeout=0), prefetch=prefetch, work_s=1)
    cluster.advance(2)
    assert consumer.finished == [1, 2]
    assert [cause in line for line in caplog.messages] == ([True] if cause else [])


@pytest.mark.parametrize(
    ("reply", "nacks", "line"),
    [
        (OK, [], ""),
        (problem(409, "stale-receipt"), [], "so nothing was sent"),
        (problem(409), ["r1"], "failed"),
        (NOT_DONE, [], "could not settle"),
    ],
)
def test_transaction_commits_the_ack_with_the_sends(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, reply: Reply, nacks: list, line: str
) -> None:
    cluster.put()
    cluster.always["transactions"] = reply
    client = cluster.blocking_client(retry_timeout=0)
    (message,) = client.queue("q").receive_batch(lease=3)
    with message.transaction() as transaction:
        message.result = "done"
        transaction.send(client.queue("p"), "y", priority=2)
    cluster.advance(2)
    assert cluster.bodies("transactions")[0] == {
        "acks": [{"queue": "q", "receipts": ["r1"], "notes": {"r1": "done"}}],
        "sends": [{"queue": "p", "messages": [{"body": "y", "priority": 2}]}],
    }
    assert cluster.calls("transactions")[0].key
    assert (cluster.receipts("nack"), cluster.calls("ack", "extend")) == (nacks, [])
    assert [line in each for each in caplog.messages] == ([True] if line else [])


@pytest.mark.parametrize(
    ("work_s", "error", "kind"),
    [(1, None, "transactions"), (1, ValueError(), "nack"), (1, Abort(), "nack"), (5, None, "extend")],
)
def test_transaction_sends_nothing_if_its_block_fails_or_loses_the_lease(
    cluster: Cluster, work_s: int, error: BaseException | None, kind: str
) -> None:
    (message,) = hold(cluster)
    cluster.script("extend", STALE)

    async def work() -> None:
        async with message.transaction() as transaction:
            transaction.send(message.queue, "y")
            await cluster.loop.timer(work_s)
            if error:
                raise error

    assert cluster.gather(work()) == [error if isinstance(error, Abort) else None]
    writes = [call.kind for call in cluster.calls() if call.kind != "q"]  # a failure also reads the queue's settings
    assert (writes, cluster.now_s) == (["receive", kind], min(work_s, 2))
    assert all(acks == [{"queue": "q", "receipts": ["r1"]}] for acks in cluster.values("transactions", "acks"))


@pytest.mark.parametrize("note", [7, {"a": 1}, b"x"])
def test_note_that_is_not_text_is_refused_and_the_message_can_still_be_acked(cluster: Cluster, note) -> None:
    cluster.put()
    (message,) = cluster.blocking_client().queue("q").receive_batch()
    with pytest.raises(TypeError, match="must be a string"):
        message.result = note
    for method in (message.ack, message.note):
        with pytest.raises(TypeError, match="must be a string"):
            method(note)
    message.ack("7")
    assert cluster.receipts("ack") == ["r1"]
