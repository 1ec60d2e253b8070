"""Which names are linked, for how long, and what happens to those that a split separates without a link."""

from typing import get_args

import msgspec
import pytest

from tests.storage.harness import tick
from tests.storage.shards.harness import BODY, ENABLED, Splittable
from trimaran.storage import keys
from trimaran.storage.limits import LINK_SPAN, TRANSACTION_STEPS_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.authorities import Adopt
from trimaran.storage.operations.entry import AnyOperation, Keyed, encode_item
from trimaran.storage.operations.owners import SetOwner
from trimaran.storage.operations.queues import DeleteQueue, PurgeQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.redrive import ListRedrives, RetryDeadLetter, StartRedrive
from trimaran.storage.operations.references import ListDependents
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.schedules import PutSchedule
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Claim, Nack
from trimaran.storage.operations.shards.operations import BeginSplit, Fence, ListNames
from trimaran.storage.operations.topics import DeleteTopic, PutSubscription, PutTopic
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.operations.workflows.commands import ContinueMessage, PlannedNode, UploadWorkflow
from trimaran.storage.options import Plan
from trimaran.storage.queries import shards as shard_queries
from trimaran.storage.settings import QueueSettings


def forget_links(shard: Splittable) -> None:
    """Make the state look as if it had been written at level 7."""
    with tick(shard.store):
        for key, _ in list(shard.store.scan(keys.LINKS)):
            shard.store.delete(key)


def test_transaction_links_its_queues_until_one_is_deleted() -> None:
    shard = Splittable("a", "b", "c", "d")
    assert isinstance(shard.transact("a", "d", "none"), Refused)
    shard.transact("a", "b", "c")
    shard.do(PurgeQueue("a"))
    assert shard.links() == {"a b", "a c", "b c"}
    shard.do(DeleteQueue("a"))
    shard.queue("a")
    assert shard.links() == {"b c"}


def test_largest_transaction_stores_few_links_for_each_queue() -> None:
    names = [f"q{number}" for number in range(TRANSACTION_STEPS_MAX)]
    shard = Splittable(*names)
    shard.transact(*names)
    assert len(names) < len(shard.links()) <= LINK_SPAN * len(names)


def test_links_stay_while_a_resource_of_another_kind_has_the_name() -> None:
    shard = Splittable("a", "b")
    shard.do(PutTopic("a"))
    shard.transact("a", "b")
    shard.do(DeleteQueue("a"))
    assert shard.links() == {"a b"}
    shard.do(DeleteTopic("a"))
    assert shard.links() == set()


def test_settings_link_names_that_do_not_exist_yet() -> None:
    shard = Splittable()
    shard.queue("q", dead_letter_queue="dead")
    shard.do(PutTopic("t"))
    shard.do(PutSubscription("t", "s", "early", dead_letter_queue="failed", early=True))
    shard.do(PutSchedule("to-queue", Plan("later", b"x", every_ms=1000)))
    shard.do(PutSchedule("to-topic", Plan("", b"x", every_ms=1000, topic="news")))
    assert shard.links() == {"dead q", "early t", "failed t", "later to-queue", "news to-topic"}


def test_dead_letters_link_a_queue_that_was_created_after_the_setting() -> None:
    shard = Splittable()
    shard.queue("q", dead_letter_queue="dead")
    shard.queue("dead")
    shard.dead_letter("q")
    shard.queue("q")
    assert shard.links() == {"dead q"}


def test_running_redrive_from_level_7_links_its_destination() -> None:
    shard = Splittable("dead", "q")
    shard.do(StartRedrive("dead", "q"))
    forget_links(shard)
    assert shard.links() == {"dead q"}
    shard.run_redrives()
    assert shard.links() == set()


@pytest.fixture
def unlinked() -> Splittable:
    """A shard with a dead letter whose source queue was deleted and created again."""
    shard = Splittable("dead")
    shard.queue("q", dead_letter_queue="dead")
    shard.dead_letter("q")
    shard.do(DeleteQueue("q"))
    shard.queue("q")
    assert shard.links() == set()
    return shard


def test_retry_during_a_split_is_a_conflict(unlinked: Splittable) -> None:
    unlinked.do(BeginSplit(2, ENABLED, ("q",)))
    unlinked.do(RetryDeadLetter("dead", 1))
    assert unlinked.do(Fence(2)).placement.split.conflict == ("q", "dead")


def test_dead_letter_never_moves_into_the_copy_of_another_shards_queue(unlinked: Splittable) -> None:
    unlinked.split("q")
    assert unlinked.do(RetryDeadLetter("dead", 1)) == Refused(refusals.REDRIVE_TO_NOT_FOUND, detail="q")
    unlinked.do(StartRedrive("dead"))
    unlinked.run_redrives()
    assert unlinked.ask(ListRedrives("dead")).tasks[0].redrive.cause == refusals.REDRIVE_TO_NOT_FOUND
    assert unlinked.counts("dead")[0] == 1


def test_undo_takes_nothing_from_the_copy_of_another_shards_queue(unlinked: Splittable) -> None:
    task = unlinked.do(StartRedrive("dead")).redrive.task
    unlinked.run_redrives()
    forget_links(unlinked)
    child = unlinked.split("q")
    unlinked.do(StartRedrive("dead", undo=task))
    unlinked.run_redrives()
    assert (unlinked.counts("dead")[0], child.counts("q")[0]) == (0, 1)


def test_redrive_between_fenced_queues_continues_in_case_the_split_is_cancelled(unlinked: Splittable) -> None:
    unlinked.do(StartRedrive("dead"))
    unlinked.fence("q", "dead")
    unlinked.run_redrives()
    assert unlinked.counts("q")[0] == 1


def test_conflict_that_a_refused_transaction_undid_does_not_hide_the_next() -> None:
    shard = Splittable("dead")
    shard.queue("q", dead_letter_queue="dead")
    shard.send("x")
    shard.do(Receive("q", 1, 1000, 1))
    shard.do(BeginSplit(2, ENABLED, ("q",)))
    nack = Nack("q", [Claim(1, 1, 1)], give_up=True)
    refused = encode_item(0, 0, Transaction([nack, Send("none", 1)], [len(BODY)]), BODY)
    assert isinstance(shard.entry(refused, encode_item(0, 0, nack))[0], Refused)
    assert shard.placement.split.conflict == ("q", "dead")


@pytest.mark.parametrize("page_bytes", [1, 700, 2000])
def test_pages_of_names_add_up_to_the_whole_list(page_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    shard = Splittable("a", "ab", "b")
    shard.transact("a", "ab", "b")
    shard.do(PutTopic("a"))
    shard.do(PutSubscription("a", "s", "b"))
    shard.do(PutSchedule("often", Plan("b", b"x", every_ms=1000)))
    whole = shard.ask(ListNames())
    assert [each.name for each in whole.names] == ["often", "a", "ab", "b", "a"]
    monkeypatch.setattr(shard_queries, "LIST_BYTES_MAX", page_bytes)
    pages = [shard.ask(ListNames())]
    while pages[-1].after is not None:
        pages.append(shard.ask(ListNames(pages[-1].after)))
    assert len(pages) > 1
    assert [each for page in pages for each in page.names] == whole.names
    assert [each for page in pages for each in page.links] == whole.links


NAME_FIELDS = {"queue", "queues", "topic", "schedule", "to", "dead_letter_queue"}


@pytest.mark.parametrize("kind", get_args(AnyOperation), ids=lambda kind: kind.__name__)
def test_names_of_returns_every_name_field(kind: type) -> None:
    values = {field.name: None for field in msgspec.structs.fields(kind)}
    named = {name: [name] if name == "queues" else name for name in NAME_FIELDS & values.keys()}
    nested = {
        PutQueue: ({"settings": QueueSettings(dead_letter_queue="x")}, {"x"}),
        PutSchedule: ({"plan": Plan("x", b"", topic="y")}, {"x", "y"}),
        Transaction: ({"steps": [Send("x", 1), Nack("y", [])]}, {"x", "y"}),
        UploadWorkflow: ({"nodes": [PlannedNode("group", 1), PlannedNode("step", queue="x")]}, {"x"}),
        ContinueMessage: ({"nodes": [PlannedNode("step", queue="x")]}, {"x"}),
        SetOwner: ({"resource": "subscription:x:s"}, {"x"}),
        Adopt: ({"resource": "subscription:x:s"}, {"x"}),
        ListDependents: ({"resource": "queue:x"}, {"x"}),
        Keyed: ({"operation": Send("x", 1)}, {"x"}),
    }
    fields, inner = nested.get(kind, ({}, set()))
    is_pattern = kind.__name__ == "CreateAccessKey"
    assert set(kind(**values | named | fields).resource_names) == (set() if is_pattern else named.keys() | inner)
