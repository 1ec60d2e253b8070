"""The retry of a large ack, nack or extend gets the response of its first attempt, across levels and releases."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.api.fake_client import Gateway, gateway
from tests.api.validated_requests import ask
from tests.aws.test_level_7 import UpgradingClient
from trimaran.api.gateway.receipts import receipt
from trimaran.api.native.messages.settle import CLAIMS_PER_OPERATION, NACKS_PER_OPERATION
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.settle_retries import PieceSubmitter
from trimaran.cluster.network.wire import LocalReadResponse
from trimaran.storage.block import encode_block
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import CHUNK_MESSAGES_MAX
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import SPANS_MAX, Ack

FIELDS = {"ack": {}, "extend": {"lease_ms": 60_000}, "nack": {"delay_ms": 60_000}}


class Client(UpgradingClient):
    """Its local replica also refuses queries above its level."""

    async def read_local(self, query: Any, *, timeout_ms: int) -> LocalReadResponse:
        return LocalReadResponse(1, (await self.submit(query, timeout_ms=timeout_ms)).outcome, b"", 1, 0)


@pytest.fixture
async def node() -> AsyncIterator[Gateway]:
    """A gateway of a cluster at level 7."""
    async with gateway(Client()) as node:
        await ask(node, "PUT", "/v1/queues/jobs", {"lease_ms": 600_000})
        yield node


def scattered(node: Gateway, spans: int, per_span: int = 1) -> list[str]:
    """Lease all messages of `spans` spans, and return `per_span` receipts from each, none of them adjacent."""
    receipts: list[str] = []
    block = encode_block([(b"x", b"")] * CHUNK_MESSAGES_MAX)
    for token in range(1, spans + 1):
        first_id = node.client._apply(Send("jobs", CHUNK_MESSAGES_MAX), block).outcome.message_id
        node.client._apply(Receive("jobs", CHUNK_MESSAGES_MAX, 0, token))
        receipts += [receipt(first_id + 2 * at, token) for at in range(per_span)]
    return receipts


async def settle(node: Gateway, verb: str, receipts: list[str], key: str = "k") -> Any:
    """Return the status of each receipt, or the outcome of a failed request."""
    answer = await ask(
        node, "POST", f"/v1/queues/jobs/{verb}", {"receipts": receipts} | FIELDS[verb], Idempotency_Key=key
    )
    return [result["status"] for result in answer["results"]] if answer.status == 200 else answer["outcome"]


async def acked(node: Gateway) -> int:
    return (await ask(node, "GET", "/v1/queues/jobs"))["counts"]["acked"]


@contextmanager
def failing_after_one_piece(node: Gateway) -> Iterator[None]:
    real = node.client.submit

    async def submit(operation: Any, *arguments: Any, timeout_ms: int) -> Any:
        reply = await real(operation, *arguments, timeout_ms=timeout_ms)
        if isinstance(operation, Keyed) and len(operation.operation.claims) > 1:
            node.client.fails_with = ClusterError("not_done", "there is no leader")
        return reply

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.client, "submit", submit)
        yield
    node.client.fails_with = None


@contextmanager
def earlier_release(*, splits: bool) -> Iterator[None]:
    """The gateway stores no marker. It splits as 0.2.0 does at level 8, or not at all, as 4dba0a8 does."""

    async def choose(self: PieceSubmitter, current: Any, at_level_7: Any) -> Any:
        return current if splits else [self._whole]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PieceSubmitter, "choose", choose)
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verb", "level", "spans", "per_span", "stale"),
    [
        ("ack", 8, SPANS_MAX + 1, 1, slice(0)),
        ("ack", LEVEL_MAX, SPANS_MAX + 1, 1, slice(None, None, 7)),
        ("ack", LEVEL_MAX, 2 * SPANS_MAX + 1, 3, slice(CLAIMS_PER_OPERATION)),
        ("extend", LEVEL_MAX, 2 * SPANS_MAX + 1, 3, slice(None, None, 7)),
        ("nack", LEVEL_MAX, SPANS_MAX + 1, 2, slice(None, None, 7)),
    ],
    ids=["no stale receipt", "some stale receipts", "stale first piece", "extend", "nack"],
)
async def test_settlement_keeps_its_response_across_the_raise(
    node: Gateway, verb: str, level: int, spans: int, per_span: int, stale: slice
) -> None:
    receipts = scattered(node, spans, per_span)
    if receipts[stale]:
        await settle(node, "ack", receipts[stale], "other")
    expected = ["stale" if each in receipts[stale] else f"{verb}ed" for each in receipts]
    assert await settle(node, verb, receipts) == expected
    node.client._apply(RaiseLevel(level))
    assert [await settle(node, verb, receipts) for _ in range(2)] == [expected] * 2


@pytest.mark.parametrize("is_raised_first", [False, True])
async def test_ack_that_fails_halfway_is_completed_by_its_retry_after_the_raise(
    node: Gateway, is_raised_first: bool
) -> None:
    receipts = scattered(node, 2 * SPANS_MAX + 1, 3)
    if is_raised_first:
        node.client._apply(RaiseLevel(LEVEL_MAX))
    with failing_after_one_piece(node):
        assert await settle(node, "ack", receipts) == "unknown"
    assert await acked(node) == (3 * SPANS_MAX if is_raised_first else CLAIMS_PER_OPERATION)
    node.client._apply(RaiseLevel(LEVEL_MAX))
    assert Counter(await settle(node, "ack", receipts)) == {"acked": len(receipts)}
    assert await acked(node) == len(receipts)


async def test_ack_keeps_its_response_on_a_gateway_that_has_not_heard_of_the_raise(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    receipts, before = scattered(node, SPANS_MAX + 1), node.client.status()
    await settle(node, "ack", receipts[-1:], "other")
    node.client._apply(RaiseLevel(LEVEL_MAX))
    expected = ["acked"] * SPANS_MAX + ["stale"]
    assert await settle(node, "ack", receipts) == expected
    monkeypatch.setattr(node.client, "status", lambda: before)
    assert await settle(node, "ack", receipts) == expected


async def test_ack_through_release_0_2_0_keeps_its_response_in_an_upgraded_cluster(node: Gateway) -> None:
    receipts = scattered(node, SPANS_MAX + 2)
    await settle(node, "ack", receipts[-1:], "other")
    node.client._apply(RaiseLevel(8))
    expected = ["acked"] * (SPANS_MAX + 1) + ["stale"]
    with earlier_release(splits=True):
        assert await settle(node, "ack", receipts) == expected
    assert await settle(node, "ack", receipts) == expected


@pytest.mark.parametrize(("verb", "count"), [("ack", CLAIMS_PER_OPERATION + 1), ("nack", NACKS_PER_OPERATION + 1)])
async def test_settlement_keeps_its_response_across_the_migration_from_format_2(
    node: Gateway, verb: str, count: int
) -> None:
    receipts = scattered(node, 3, 100)[:count]
    node.client._apply(RaiseLevel(8))
    with earlier_release(splits=False):
        assert Counter(await settle(node, verb, receipts)) == {f"{verb}ed": count}
    node.client.has_old_idempotency_keys = True
    assert Counter(await settle(node, verb, receipts)) == {f"{verb}ed": count}


async def test_new_ack_in_an_upgraded_cluster_uses_small_pieces_and_counts_once_towards_a_quota(node: Gateway) -> None:
    receipts = scattered(node, SPANS_MAX + 1)
    node.client._apply(RaiseLevel(LEVEL_MAX))
    assert (await ask(node, "PUT", "/v1/quotas/jobs", {"requests_per_s": 1})).status == 201
    assert Counter(await settle(node, "ack", receipts)) == {"acked": len(receipts)}
    acks = [each.operation for each in node.client.asked if isinstance(each, Keyed) and isinstance(each.operation, Ack)]
    assert [len(each.claims) for each in acks if each.claims and each.claims[0].token] == [SPANS_MAX, 1]
