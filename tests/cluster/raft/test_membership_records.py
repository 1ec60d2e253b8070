"""Membership records, their history in the log, and the names of replicas."""

import pytest

from tests.cluster.raft.exact import open_store
from trimaran.cluster.raft import names
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.membership import (
    MEMBERS_MAX,
    ChangeRefusedError,
    Membership,
    Memberships,
    check_majority_left,
    configured,
    encode_membership,
)

BASE = Membership("id", {"a": "1", "b": "2"}, {"c": "3"})


def refusal(change, *arguments):
    try:
        change(*arguments)
    except ChangeRefusedError as error:
        return error.code, str(error) == error.detail
    return None


def test_replica_name_holds_node_shard_and_change():
    name = names.replica_name("n1", 4, 7)
    assert (names.node_of(name), names.shard_of(name), names.change_of(name), names.shard_of("n1")) == ("n1", 4, 7, 0)


def test_membership_ages_with_each_change():
    changed = [BASE, BASE.with_learner("d", "4"), BASE.with_voter("c"), BASE.without("b"), BASE.without("c")]
    assert [each.age for each in changed] == [5, 6, 6, 6, 7]


def test_membership_moves_a_member_only_to_a_free_or_vacated_address():
    assert BASE.moved("c", "9") == Membership("id", BASE.voters, {"c": "9"})
    assert BASE.moved("a", "2", is_vacated=True) == Membership("id", {"a": "2", "b": "2"}, BASE.learners)
    assert refusal(BASE.moved, "a", "2") == ("address_in_use", True)
    assert refusal(BASE.moved, "z", "9") == ("not_a_member", True)


def test_membership_limits_do_not_apply_to_replicas_of_data_shards():
    full = configured({f"n{number}": str(number) for number in range(MEMBERS_MAX)})
    assert refusal(full.with_learner, "z", "new") == ("too_many_members", True)
    assert full.with_learner("z.1.2", "0").learners == {"z.1.2": "0"}
    assert BASE.without("z.1.2") == Membership("id", BASE.voters, BASE.learners, ("z.1.2",))


@pytest.mark.parametrize(
    ("voters", "healthy", "is_refused"), [("ab", "ac", True), ("ab", "ab", False), ("abc", "a", False)]
)
def test_membership_needs_a_healthy_majority_only_to_remove_a_voter(voters, healthy, is_refused):
    assert bool(refusal(check_majority_left, configured("abc"), configured(voters), set(healthy))) is is_refused


def test_memberships_track_the_log_and_count_each_change():
    store = open_store()
    history = Memberships(store, Journal(store, 0), 1, configured("a"))

    def state():
        assert history.latest == history.known[-1]
        return (
            "".join(each.cluster for each in history.known),
            history.pending_index,
            history.version,
            history.is_changed,
        )

    history.adopt("w")
    assert (history.appended(2, b"\0"), state()) == (False, ("w", 0, 1, False))
    for index, cluster in enumerate("xyz", 3):
        assert history.appended(index, encode_membership(configured("a", cluster)))
    assert (history.truncated(6), state()) == (False, ("wxyz", 5, 4, True))
    history.apply(3, encode_membership(configured("a", "x")))
    assert state() == ("xyz", 5, 5, True)
    assert (history.truncated(4), state()) == (True, ("x", 0, 7, True))
