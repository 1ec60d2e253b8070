"""Idempotency keys: their window, their cost, and the isolation between access keys."""

from __future__ import annotations

import pytest

from tests.storage.test_machine import Shard, claim, shard
from trimaran.storage.block import encode_block
from trimaran.storage.limits import KEY_LATE_MS, KEY_WINDOW_MIN_MS, KEY_WINDOW_MS, KEYS_BYTES_MAX, KEYS_BYTES_SOFT_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.entry import Keyed, encode_item
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, Settled
from trimaran.storage.operations.timers import RunTimers, TimersRun

__all__ = ["shard"]

BLOCK = encode_block([(b"a", b"")])
BUSY, OTHER = "TRIBUSYBUSYBUSYBUSY1", "TRIOTHEROTHEROTHER01"
SENDS_S, SEND_BYTES = 30_000, 130


def send(number: int, owner: str = "") -> Keyed:
    return Keyed(number.to_bytes(16, "big"), b"f" * 16, Send("q", 1), owner)


def use_up(shard: Shard, owner: str, size: int) -> None:
    """Set the total size of an access key's idempotency records."""
    shard.store.begin()
    shard.store.put(b"O" + owner.encode(), size.to_bytes(8, "big"))
    shard.store.commit()


def test_idempotency_capacity_covers_the_maximum_request_rate() -> None:
    assert SENDS_S * SEND_BYTES * KEY_WINDOW_MIN_MS / 1000 < KEYS_BYTES_MAX
    boto3_ms = 4 * 60_000 + (1 + 2 + 4 + 8) * 1000  # four attempts that wait for an answer, and the pauses after them
    assert boto3_ms < KEY_WINDOW_MIN_MS


def test_idempotency_window_shortens_only_for_the_access_key_over_the_soft_limit(shard: Shard) -> None:
    use_up(shard, BUSY, KEYS_BYTES_SOFT_MAX)
    busy, other = shard.do(send(1, BUSY), BLOCK), shard.do(send(2, OTHER), BLOCK)
    shard.after(KEY_WINDOW_MIN_MS - 1)
    assert (shard.do(send(1, BUSY), BLOCK), shard.do(send(2, OTHER), BLOCK)) == (busy, other)
    shard.after(1)
    assert shard.do(send(1, BUSY), BLOCK) == Sent(3, 1, shard.now_ms)
    shard.after(KEY_WINDOW_MS - KEY_WINDOW_MIN_MS - 1)
    assert shard.do(send(2, OTHER), BLOCK) == other


def test_idempotency_key_survives_an_outage_and_a_clock_correction(shard: Shard) -> None:
    """A late timer means that there was no leader, so interrupted clients may still retry."""
    first = shard.do(send(1), BLOCK)
    shard.after(KEY_WINDOW_MS + KEY_LATE_MS)
    assert shard.do(send(1), BLOCK) == first
    shard.after(KEY_WINDOW_MIN_MS - 1)
    assert shard.do(send(1), BLOCK) == first
    shard.after(1)
    assert shard.do(send(1), BLOCK) == Sent(2, 1, shard.now_ms)


def test_idempotency_limit_of_one_access_key_does_not_affect_others(shard: Shard) -> None:
    use_up(shard, BUSY, KEYS_BYTES_MAX)
    assert shard.do(send(1, BUSY), BLOCK) == Refused(refusals.IDEMPOTENCY_WINDOW_FULL, KEYS_BYTES_MAX)
    assert isinstance(shard.do(send(1, OTHER), BLOCK), Sent)
    assert isinstance(shard.do(send(2), BLOCK), Sent)


def test_idempotency_record_is_skipped_for_an_entirely_stale_settlement(shard: Shard) -> None:
    shard.send("a", "b")
    shard.receive(1)
    made_up = Keyed(b"k" * 16, b"f" * 16, Ack("q", [claim(1, 2, token=9), claim(7)]))
    assert shard.do(made_up) == Settled([1, 2, 7], [2, 1])
    assert not list(shard.store.scan(b"k"))
    half = Keyed(b"k" * 16, b"f" * 16, Ack("q", [claim(1, 2)]))
    assert shard.do(half) == shard.do(half) == Settled([2])


@pytest.mark.parametrize("steps", [1, 7, 500])
def test_idempotency_cleanup_respects_the_step_limit(shard: Shard, steps: int) -> None:
    sends = [encode_item(8, seq, send(seq, BUSY), BLOCK) for seq in range(1, 21)]
    shard.entry(*sends)
    assert len(list(shard.store.scan(b"k"))) == 20
    shard.now_ms += KEY_WINDOW_MS
    left, idle_entries = 20, 0
    while left:
        assert shard.entry(encode_item(0, 0, RunTimers(steps))) != [TimersRun(0)]
        now_left = len(list(shard.store.scan(b"k")))
        assert left - steps <= now_left <= left
        idle_entries += now_left == left
        assert idle_entries <= 2, "only the timers of the two sessions may take a turn in between"
        left = now_left
    shard.after(0)
    assert not [key for prefix in (b"K", b"O") for key, _ in shard.store.scan(prefix)]
