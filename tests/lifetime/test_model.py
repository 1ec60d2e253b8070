"""The lifetime run's model reports each kind of violation, and accepts what the guarantees allow."""

from contextlib import nullcontext
from math import inf
from types import SimpleNamespace

import pytest

from tests.lifetime.clocks import Clocks
from tests.lifetime.contents import Content
from tests.lifetime.journal import Write, possible_contents
from tests.lifetime.model import Message, Observed, QueueModel, ScheduleModel
from tests.lifetime.push import Receiver
from tests.lifetime.violation import Violation

pytestmark = pytest.mark.slow

EMPTY, BYTE = Content("", {}), Content(b"\0", {})
SENT_S, EXPIRES_S = 1000, 5000


def message(content=EMPTY, due_s=SENT_S, **fields):
    return Message(content, SENT_S, due_s, EXPIRES_S, **fields)


def model_of(*messages, is_fifo=False):
    model = QueueModel("q", EXPIRES_S - SENT_S, is_fifo)
    for number, each in enumerate(messages, 1):
        model.sent(number, each)
    return model


def test_model_reports_a_lost_message_unless_it_has_expired():
    with pytest.raises(Violation, match="lost: message 2"):
        model_of(message(), message()).audit([Observed(1, EMPTY)], EXPIRES_S - 10)
    model = model_of(message(), message())
    model.audit([Observed(1, EMPTY)], EXPIRES_S)
    assert list(model.messages) == [1]


def test_model_reports_a_publish_that_never_arrived_unless_its_outcome_was_unknown():
    model = model_of()
    model.arriving.append(message(is_uncertain=True))
    model.audit([], SENT_S)
    model.arriving.append(message())
    with pytest.raises(Violation, match="never arrived"):
        model.audit([], SENT_S)


def test_model_counts_equal_contents():
    model = model_of()
    model.arriving += [message(), message(is_uncertain=True)]
    model.audit([Observed(1, EMPTY), Observed(2, EMPTY)], SENT_S)
    with pytest.raises(Violation, match="doubled: message 3"):
        model.audit([Observed(number, EMPTY) for number in (1, 2, 3)], SENT_S)


def test_model_reports_a_delivery_after_the_ack():
    model = model_of(message())
    del model.messages[1]
    with pytest.raises(Violation, match="doubled: message 1"):
        model.delivered(Observed(1, EMPTY), 0, SENT_S)


@pytest.mark.parametrize("content", [BYTE, Content(b"", {}), Content("", {"a": ""})])
def test_model_reports_an_altered_content(content):
    with pytest.raises(Violation, match="altered"):
        model_of(message()).audit([Observed(1, content)], SENT_S)


def test_model_reports_a_delivery_before_the_delay_or_the_lease_has_ended():
    model = model_of(message(due_s=2000))
    with pytest.raises(Violation, match="before it was due"):
        model.delivered(Observed(1, EMPTY), 3000, 1990)
    model.delivered(Observed(1, EMPTY), 3000, 2000)
    with pytest.raises(Violation, match="before its lease ended"):
        model.delivered(Observed(1, EMPTY), 4000, 2990)
    with pytest.raises(Violation, match="ended before its time"):
        model.stale(1, 2990)
    model.delivered(Observed(1, EMPTY), 4000, 3000)


def test_model_reports_overtaking_only_within_a_fifo_group():
    model = model_of(message(group="a"), message(group="b"), message(group="a"), is_fifo=True)
    model.delivered(Observed(2, EMPTY), 0, SENT_S)
    with pytest.raises(Violation, match="3 came before 1"):
        model.delivered(Observed(3, EMPTY), 0, SENT_S)


def test_model_reports_a_reused_id():
    with pytest.raises(Violation, match="id reused"):
        model_of(message()).sent(1, message())


def test_model_accepts_repeated_pushes_but_reports_a_lost_or_overtaken_one():
    def push(*posts):
        model = model_of(message(group="a"), message(group="a"), message(group="b"), is_fifo=True)
        model.pushed([(Observed(number, EMPTY), status == 204) for number, status in posts], SENT_S)

    push((3, 204), (1, 500), (1, 204), (1, 204), (2, 204))
    with pytest.raises(Violation, match="lost: message 1"):
        push((1, 500), (2, 204), (3, 204))
    with pytest.raises(Violation, match="out of order: message 1"):
        push((1, 500), (2, 204), (1, 204), (3, 204))


@pytest.mark.parametrize(
    ("time_s", "calendar_max_s", "steps_back", "violation"),
    [
        (1001, 1001, 0, ""),
        (1001, 990, 0, "early"),
        (1000, 1001, 0, "doubled"),
        (900, 1001, 0, "doubled"),
        (900, 1001, 1, ""),
        (1000, 1001, 1, "doubled"),
        (1002, 1030, 0, "lost"),
        (1002, 1070, 0, ""),
    ],
)
def test_model_of_a_schedule_requires_each_occurrence_once(time_s, calendar_max_s, steps_back, violation):
    model = ScheduleModel(emptied_s=0, steps_back=0, last_s=1000)
    with pytest.raises(Violation, match=violation) if violation else nullcontext():
        model.occurred(time_s, calendar_max_s, steps_back)


def test_model_lets_the_calendar_be_ahead_only_until_it_has_followed_a_step_back():
    clocks = Clocks()
    before_s = clocks.now_s()
    clocks.step(-3000)
    assert clocks.calendar_max_s(clocks.now_s()) >= before_s
    clocks.settle()
    assert clocks.calendar_max_s(before_s) >= before_s
    assert clocks.calendar_max_s(clocks.now_s() + 1) <= clocks.now_s() - 3000


def test_model_of_a_journal_leaves_open_only_the_writes_in_flight():
    writes = [Write(range(1), 0, 1), Write(range(2), 2, 3), Write(range(1, 2), 4, 5), Write(range(1, 3), 6)]
    assert possible_contents(writes, inf, inf) == [range(1, 2), range(1, 3)]
    assert possible_contents(writes, 3.5, 4.5) == [range(2), range(1, 2)]


async def test_push_endpoint_keeps_a_request_whose_body_arrives_during_a_poll():
    async def read():
        assert endpoint.take_posts() == []
        return b"late"

    endpoint = Receiver.__new__(Receiver)
    endpoint._posts = []
    await endpoint._record(SimpleNamespace(headers={}, read=read))
    assert [post.body for post in endpoint.take_posts()] == [b"late"]
