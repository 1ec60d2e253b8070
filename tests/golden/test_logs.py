"""Today's rules make the same outcomes and states of each golden log as the release that recorded it."""

from __future__ import annotations

import pytest

from tests.golden import logs, schema, symbols

LEVELS = range(symbols.LEVEL_MIN, symbols.RELEASED_LEVEL + 1)
NOT_FROM_RULES = {
    "damaged": "the leader refuses before it proposes, when a message that it reads fails its checksum",
    "matching_too_long": "the leader refuses before it proposes, when routing a publish takes too many steps",
    "redrive_filter": "the leader or a query finds that a stored filter does not compile",
    "routes_not_found": "only a query gives it",
}
"""Refusals that no rule can give, so no log can reach them."""


@pytest.mark.parametrize("level", LEVELS)
def test_golden_logs_replay_with_the_recorded_outcomes_states_and_answers(level):
    logs.check(level, logs.read(level))


@pytest.mark.parametrize("level", LEVELS)
def test_golden_logs_reach_every_operation_query_timer_and_refusal(level):
    known = schema.read(level)
    wanted = {(label, tag) for label in symbols.REQUESTS for tag in schema.tags(known, label)}
    wanted |= {("timer", kind) for kind in known["constants"]["timer kinds"].values()}
    wanted |= {("refusal", code) for code in known["constants"]["refusal codes"] if code not in NOT_FROM_RULES}
    for log in (log for each in range(level, symbols.LEVEL_MIN - 1, -1) for log in logs.read(each)):
        wanted -= logs.reached(log.script)
    assert not wanted, "Add entries that reach these to tests/golden/directed.py, and run `python -m tests.golden`."
