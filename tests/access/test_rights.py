"""Roles, patterns, grants and rate quotas."""

from itertools import product

import pytest
from msgspec.structs import replace

from tests.access.fakes import SHOP, Clock
from tests.api.keys import key_with
from trimaran.api.access.request_rates import COUNT_NODES_S, Excess, Throttle
from trimaran.api.access.rights import ROLES, Grant
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.queues import ListQueues
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.redrive import StartRedrive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.topics import DeleteSubscription, PutSubscription, PutTopic
from trimaran.storage.records import Quota
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import admits, is_pattern, matcher, matches
from trimaran.storage.subscription_queues import subscription_queue

SUBSCRIBE = PutSubscription("t", "s", "q")


def grant_of(text):
    return Grant(key_with(*text.split()) if text else None)


def test_roles_have_exactly_their_rights():
    managing = "READ READ_SCHEDULES SEND RECEIVE SUBSCRIBE MANAGE"
    expected = {"monitor": "", "viewer": "READ READ_SCHEDULES", "producer": "SEND", "consumer": "READ RECEIVE"}
    expected |= {"subscriber": "SUBSCRIBE", "manager": managing, "admin": f"{managing} OPEN INSPECT ADMINISTER"}
    granted = {role: {right.name for right in Right if grant_of(f"{role}:*").may(right, "q")} for role in ROLES}
    assert granted == {role: {"OBSERVE", "LOOK", *names.split()} for role, names in expected.items()}


def test_patterns_match_alike_one_by_one_and_compiled():
    names = ["".join(letters) for length in range(5) for letters in product("ab", repeat=length)]
    for pattern in ("*", "A", "ab", "a*", "*a", "a*a", "ab*ba", "*a*", "*a*a", "a*a*", "*a*a*", "*ab*b*", "a**b"):
        assert [name for name in names if matches(pattern, name)] == [*filter(matcher([pattern]), names)], pattern


@pytest.mark.parametrize(
    ("patterns", "name", "expected"),
    [
        ([], "q", True),
        ([""], "q", False),
        (["a", "q"], "q", True),
        (["a", "q"], "aq", False),
        (["a.b"], "axb", False),
        (["t"], subscription_queue("t", "0" * 36), True),
        (["*0"], subscription_queue("t", "0" * 36), False),
        (["t"], subscription_queue("t", "0"), False),
    ],
)
def test_patterns_admit_whole_names_and_subscription_queues_by_their_topic(patterns, name, expected):
    assert admits(patterns, name) == bool(matcher(patterns)(name)) == expected


def test_pattern_syntax_limits_characters_length_and_wildcards():
    valid = ["a-_.*", "a" * 100, "*" * 8]
    assert [*filter(is_pattern, [*valid, "", "a?", "a\n", "a" * 101, "*" * 9])] == valid


@pytest.mark.parametrize(
    ("grants", "operation", "missing"),
    [
        ("", SUBSCRIBE, None),
        ("monitor:a", ListQueues(), None),
        ("consumer:a producer:b,q*", Send("q", 1), None),
        ("consumer:* producer:b", Send("q", 1), Need(Right.SEND, "q")),
        ("manager:q", StartRedrive("q", "to"), Need(Right.SEND, "to")),
        ("manager:q", SUBSCRIBE, Need(Right.SUBSCRIBE, "t", "topics")),
        ("manager:t producer:q", SUBSCRIBE, None),
        ("subscriber:t manager:q", SUBSCRIBE, None),
        ("subscriber:t producer:q", SUBSCRIBE, Need(Right.MANAGE, "q")),
        ("subscriber:t producer:q", Keyed(b"", b"", SUBSCRIBE), Need(Right.MANAGE, "q")),
    ],
)
def test_grant_needs_each_right_on_its_own_resource(grants, operation, missing):
    assert grant_of(grants).missing(operation) == missing


@pytest.mark.parametrize(
    ("grants", "operation", "added"),
    [
        ("", Receive("q", 1, 1, 1, filter="a"), {}),
        ("admin:*", Receive("q", 1, 1, 1, filter="a"), {"owner": "ID"}),
        ("consumer:q", Receive("q", 1, 1, 1), {}),
        ("admin:*", PutTopic("t"), {}),
        ("manager:t", PutTopic("t"), {"owner": "ID"}),
        ("monitor:a,b viewer:a", ListQueues(), {"patterns": ["a", "b"]}),
        ("monitor:a viewer:*", ListQueues(patterns=["b"]), {}),
        ("manager:q producer:p consumer:c", StartRedrive("q"), {"patterns": ["q", "p"]}),
        ("manager:q producer:p consumer:c", StartRedrive("q", undo=1), {"patterns": ["q", "queues/c"]}),
        ("manager:t", DeleteSubscription("t", "s"), {}),
        ("subscriber:t manager:q", SUBSCRIBE, {"patterns": ["q"]}),
        ("subscriber:t", DeleteSubscription("t", "s"), {"patterns": [""]}),
    ],
)
def test_grant_restricts_an_operation_to_its_key(grants, operation, added):
    assert grant_of(grants).bound(operation) == replace(operation, **added)


def test_grant_without_a_key_has_all_rights_on_all_names():
    assert (Grant(None).may(Right.ADMINISTER, "q"), Grant(None).patterns(Right.READ)) == (True, [])


def test_access_key_is_shown_without_its_secret():
    assert repr(key_with("consumer:a,b", "producer:c")) == "AccessKey(ID, consumer of a, b; producer of c)"


def test_rate_quota_applies_to_its_key_or_to_any_matching_name():
    by_key, by_name = Quota(SHOP, requests_per_s=1), Quota("q*", requests_per_s=1)
    throttle = Throttle([by_key, by_name], lambda: 1, lambda: 0)
    assert (throttle.quotas_for(SHOP, []), throttle.quotas_for("", [SHOP, "q1"])) == ([by_key], [by_name])
    grant = Grant(None, throttle=throttle)
    assert (grant.is_rate_limited("q"), grant.is_rate_limited("other")) == (True, False)
    assert not grant.without_throttle().is_rate_limited("q")
    assert [grant.excess(each) for each in (ListQueues(), SUBSCRIBE, SUBSCRIBE)] == [None, None, Excess(by_name, 1)]
    assert throttle.excess(SHOP, {"q"}) == Excess(by_name, 1)
    assert [throttle.excess(SHOP, ()) for _ in range(2)] == [None, Excess(by_key, 1)], "a refusal is not counted"


def test_rate_quota_allows_each_node_a_burst_of_its_share():
    clock, quota, node_counts = Clock(), Quota("q", requests_per_s=4), [1, 2, 10]
    throttle = Throttle([quota], lambda: node_counts.pop(0), clock.monotonic)
    for pause_s, allowed, retry_s in ((0, 4, 1), (0.5, 2, 1), (COUNT_NODES_S - 0.5, 2, 1), (COUNT_NODES_S, 1, 3)):
        clock.advance(pause_s)
        assert [throttle.excess("", {"q"}) for _ in range(allowed + 1)] == [None] * allowed + [Excess(quota, retry_s)]
