"""The circuit breaker's transitions and the times of its probes, on a stepped clock."""

import math

import pytest

from trimaran.api.push.circuit_breaker import CircuitBreaker, Event, State

EVENTS = "              START      SUCCESS   FAILURE   FAILURE_STREAK  ENDPOINT_DOWN  GONE"
NEXT_STATES = """
    CLOSED              CLOSED     CLOSED    CLOSED    SUSPECT         OPEN           DISABLED
    SUSPECT             SUSPECT    CLOSED    SUSPECT   SUSPECT         OPEN           DISABLED
    OPEN                HALF_OPEN  CLOSED    OPEN      OPEN            OPEN           DISABLED
    HALF_OPEN           HALF_OPEN  CLOSED    OPEN      OPEN            OPEN           DISABLED
    DISABLED            DISABLED   DISABLED  DISABLED  DISABLED        DISABLED       DISABLED
"""


def opened(outages=None):
    breaker = CircuitBreaker(State.CLOSED, 0, set() if outages is None else outages)
    breaker.record_result(Event.ENDPOINT_DOWN, 0)
    return breaker


@pytest.mark.parametrize("state", State)
def test_breaker_takes_the_expected_transition_for_every_event(state):
    rows = {row.split()[0]: row.split()[1:] for row in NEXT_STATES.strip().splitlines()}
    found = {}
    for event in Event:
        outages = set()
        breaker = CircuitBreaker(state, 0, outages)
        if event is Event.START:
            breaker.record_start(1)
        else:
            breaker.record_result(event, 1)
        found[event.name] = breaker.state.name
        assert (breaker in outages) == (breaker.state not in (State.CLOSED, State.DISABLED))
    assert found == dict(zip(EVENTS.split(), rows[state.name], strict=True))


@pytest.mark.parametrize("state", [State.CLOSED, State.SUSPECT])
def test_breaker_delays_nothing_until_it_opens(state):
    breaker = CircuitBreaker(state, 0, set())
    breaker.record_start(1)
    breaker.record_result(Event.FAILURE_STREAK, 1)
    assert (breaker.interval_s, breaker.next_start_s) == (0, -math.inf)


def test_breaker_doubles_its_backoff_for_an_unreachable_endpoint_up_to_four_seconds():
    breaker = opened()
    starts = []
    for _ in range(9):
        now_s = breaker.next_start_s
        starts.append(now_s)
        breaker.record_start(now_s)
        breaker.record_result(Event.ENDPOINT_DOWN, now_s, is_reachable=False)
    assert starts == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10.4, 14.4])


@pytest.mark.parametrize(("outage_s", "backoff_s"), [(60, 0.1), (1000, 1), (9000, 4)])
def test_breaker_backs_off_slowly_from_an_endpoint_that_responds(outage_s, backoff_s):
    breaker = opened()
    breaker.record_result(Event.ENDPOINT_DOWN, outage_s)
    assert breaker.next_start_s == pytest.approx(outage_s + backoff_s)


def test_breaker_sends_probes_faster_while_none_fails():
    breaker = opened()
    breaker.record_result(Event.ENDPOINT_DOWN, 96, is_reachable=False)
    starts = []
    for _ in range(9):
        starts.append(breaker.next_start_s)
        breaker.record_start(starts[-1])
    assert starts == pytest.approx([100, 104, 106, 107, 107.5, 107.75, 107.875, 107.975, 108.075])


def test_breaker_lets_another_probe_follow_a_failed_retry_at_once():
    breaker = opened()
    breaker.record_start(5)
    breaker.record_result(Event.FAILURE_STREAK, 5, is_retry=True)
    assert breaker.next_start_s <= 5


def test_breaker_begins_each_outage_with_the_shortest_backoff():
    breaker = opened()
    breaker.record_result(Event.SUCCESS, 500)
    breaker.record_result(Event.ENDPOINT_DOWN, 600, is_reachable=False)
    assert breaker.next_start_s == pytest.approx(600.1)


def test_breakers_of_a_node_share_a_hundred_probes_a_second():
    outages = set()
    breakers = [opened(outages) for _ in range(700)]
    assert breakers[-1].next_start_s == 7
