"""The messages that are deferred in an outage, on a stepped clock."""

from trimaran.api.push.deferred import DeferredMessages


def test_message_is_deferred_as_long_as_it_has_failed_but_never_brought_forward_before_its_backoff():
    deferred = DeferredMessages()
    assert [deferred.add(1, now_s, now_s, 5000, has_group=False) for now_s in (0, 100, 9999)] == [
        5000,
        100_000,
        3_600_000,
    ]
    assert deferred.add(2, 0, 9999, 20_000, has_group=True) == 60_000
    deferred.add(3, 0, 9999, 0, has_group=False)
    assert [deferred.to_bring_forward(now_s, may_try=True) for now_s in (9999, 10_000, 10_004)] == [[], [3], [1]]
    assert deferred.to_bring_forward(10_004, may_try=False) == []
    deferred.remove(3, has_succeeded=True)
    assert [deferred.to_bring_forward(now_s, may_try=False) for now_s in (10_004, 10_019)] == [[1], [1, 2]]
    deferred.prune(10_019, 1)
    assert (1 in deferred, 2 in deferred) == (False, True)
    deferred.prune(10_119, 1)
    assert not deferred
