"""Every operation declares its traits, and the released operations keep those that are rules or safeguards."""

from typing import get_args

import pytest
from msgspec.structs import replace

from tests.golden import gates, schema
from trimaran.cluster.client.shards.gathering import Gathering, RefusedError
from trimaran.storage.block import encode_block
from trimaran.storage.operations.checks import is_intact
from trimaran.storage.operations.command import Command, Done, Returns
from trimaran.storage.operations.entry import Change, Keyed, Query
from trimaran.storage.operations.queues import GetQueue, ListQueues, PurgeQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.stuck import FindStuckMessages
from trimaran.storage.operations.traits import CommandTraits, Scope, Traits, check_traits
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.operations.waiting import wait_ms_of, with_wait
from trimaran.storage.placement import Routes


def commands(condition):
    return {each.__name__ for each in get_args(Change) if condition(each.traits)}


def test_paused_cluster_refuses_what_moves_or_expires_messages():
    refused = {"Send", "Receive", "Publish", "Transaction", "RunTimers", "FireSchedule", "StepRedrive"}
    refused |= {"UploadWorkflow", "ContinueMessage", "CompleteStep", "SendSignal", "SetCalendar"}
    assert commands(lambda traits: not traits.runs_while_paused) == refused, "list a new such command above"


def test_full_disk_accepts_what_drains_it():
    draining = {"Receive", "Ack", "Nack", "Extend", "PurgeQueue", "DeleteQueue", "RunTimers", "Forget"}
    assert draining <= commands(lambda traits: not traits.adds_data)
    assert {"Send", "Publish", "PutQueue", "StartRedrive"} <= commands(lambda traits: traits.adds_data)


def test_every_operation_is_in_the_union_that_is_checked_and_decoded():
    kinds = [*Returns.__subclasses__(), *Command.__subclasses__()]
    defined = {each for each in kinds if each.__module__.startswith("trimaran.")} - {Command}
    assert defined == set(get_args(Change | Query))


def test_operation_without_traits_is_rejected():
    class PinQueue(Command[Done], frozen=True, tag=1000):
        queue: str

    class PurgeMore(PurgeQueue, frozen=True, tag=1001):
        """Inherited traits do not count."""

    for kind in (PinQueue, PurgeMore):
        with pytest.raises(TypeError, match=rf"{kind.__name__} has no traits\. Add traits = CommandTraits"):
            check_traits(kind, CommandTraits)


def test_command_with_the_traits_of_a_query_is_rejected():
    class PinQueue(Command[Done], frozen=True, tag=1000):
        traits = GetQueue.traits

        queue: str

    with pytest.raises(TypeError, match="PinQueue has no traits"):
        check_traits(PinQueue, CommandTraits)


@pytest.mark.parametrize(
    ("scope", "message"),
    [
        (Scope.TOPIC, "has no field 'topic'"),
        (Scope.ONE_SHARD, "must go to that resource's shard"),
        (Scope.ALL_SHARDS, "would ignore the patterns of an access key"),
    ],
)
def test_scope_that_does_not_fit_the_fields_is_rejected(scope, message):
    class GetPin(Returns[Done], frozen=True, tag=1000):
        traits = replace(ListQueues.traits, scope=scope)

        queue: str

    with pytest.raises(TypeError, match=message):
        check_traits(GetPin, Traits)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [each for each in get_args(Query) if each.traits.scope.spans_shards])
async def test_query_that_spans_the_shards_has_a_merge(kind):
    async def refuse(shard, query):
        raise RefusedError(Refused("asked"))

    query = gates.Examples(schema.Description())._struct(kind.__name__, {})
    if kind is FindStuckMessages:
        query = replace(query, queues=["a"])
    with pytest.raises(RefusedError, match="asked"):
        await Gathering([1], 0, Routes(()), refuse, refuse).answer(query)


def test_long_poll_that_does_not_declare_its_wait_is_rejected():
    class AwaitPin(Returns[Done], frozen=True, tag=1000):
        traits = GetQueue.traits

        queue: str
        wait_ms: int

    class GetPin(Returns[Done], frozen=True, tag=1001):
        traits = replace(GetQueue.traits, waits=True)

        queue: str

    for kind in (AwaitPin, GetPin):
        with pytest.raises(TypeError, match="needs both the field 'wait_ms' and the trait waits=True"):
            check_traits(kind, Traits)


def test_waiting_query_that_does_not_say_what_it_waits_for_is_rejected():
    class AwaitPin(Returns[Done], frozen=True, tag=1000):
        traits = replace(GetQueue.traits, waits=True)

        queue: str
        wait_ms: int

    with pytest.raises(TypeError, match="Override awaited_id"):
        check_traits(AwaitPin, Traits)


def test_wait_is_read_and_changed_under_an_idempotency_key():
    receive = Receive("q", 1, 0, 7, wait_ms=500)
    keyed = Keyed(bytes(16), bytes(16), receive)
    assert [wait_ms_of(each) for each in (receive, keyed, GetQueue("q"))] == [500, 500, 0]
    assert with_wait(receive, 0) == Receive("q", 1, 0, 7)
    assert with_wait(keyed, 0) == Keyed(bytes(16), bytes(16), Receive("q", 1, 0, 7))


def example(name, **fields):
    return replace(gates.Examples(schema.Description())._struct(name, {}), **fields)


ONE_MESSAGE = encode_block([(b"right", b"")])
TWO_MESSAGES = encode_block([(b"", b""), (b"right", b"")])
CARRIERS = [
    (Send("q", 2), TWO_MESSAGES),
    (Keyed(bytes(16), bytes(16), Send("q", 1)), ONE_MESSAGE),
    (example("Publish", count=1, enveloped=True), TWO_MESSAGES),
    (Transaction([Send("a", 1), Send("b", 2)], [len(ONE_MESSAGE), len(TWO_MESSAGES)]), ONE_MESSAGE + TWO_MESSAGES),
    (example("UploadWorkflow", nodes=[example("PlannedNode", kind="step")]), ONE_MESSAGE),
    (example("ContinueMessage", nodes=[example("PlannedNode", kind="step")]), ONE_MESSAGE),
    (example("CompleteStep", has_result=True), ONE_MESSAGE),
    (example("FireSchedule"), ONE_MESSAGE),
]


@pytest.mark.parametrize(("operation", "block"), CARRIERS, ids=[type(each).__name__ for each, _ in CARRIERS])
def test_last_message_of_a_block_is_verified(operation, block):
    assert is_intact(operation, memoryview(block))
    assert not is_intact(operation, memoryview(block[:-1] + b"?"))


def test_every_operation_that_carries_messages_has_an_example():
    assert commands(lambda traits: traits.message_count) == {type(each.inner).__name__ for each, _ in CARRIERS}


def test_block_that_the_traits_do_not_declare_is_refused():
    assert is_intact(PurgeQueue("q"), memoryview(b""))
    assert not is_intact(PurgeQueue("q"), memoryview(ONE_MESSAGE))
