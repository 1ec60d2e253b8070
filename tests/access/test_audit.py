"""How audit records are merged and limited, and which values they show."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from tests.access.fakes import ADMIN, NOW_S, SHOP, Request
from trimaran.api.access import audit_details
from trimaran.api.access.audit import (
    AUDIT,
    CHANGE,
    FLUSH_INTERVAL_S,
    PARTS_MAX,
    REFUSED_MAX,
    Change,
    add_details,
    changed_by,
)
from trimaran.api.access.audit_details import DETAILS_BYTES_MAX, describe_change
from trimaran.cluster.audit import ChangeRecord, Detail
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.access_keys import CreateAccessKey, RevokeAccessKey
from trimaran.storage.operations.aws import AddSigningKey
from trimaran.storage.operations.key_record import RecordKeys, RequireEncryption
from trimaran.storage.operations.messages import ChangeMessage
from trimaran.storage.operations.owners import SetOwner
from trimaran.storage.operations.push.commands import PutPushTarget
from trimaran.storage.operations.queues import DeleteQueue, Purged, PurgeQueue, PutQueue
from trimaran.storage.operations.quotas import DeleteQuota, PutQuota
from trimaran.storage.operations.redrive import CancelRedrive, RedriveTask, StartRedrive
from trimaran.storage.operations.registrations import DeleteRegistration, PutRegistration
from trimaran.storage.operations.schedules import PauseSchedule, PutSchedule
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.topics import DeleteSubscription, DeleteTopic, PutSubscription, PutTopic
from trimaran.storage.options import Plan
from trimaran.storage.records import KeyGrant, Quota, Trust, encode
from trimaran.storage.records.push import PushSettings
from trimaran.storage.records.tasks import RedriveFilter
from trimaran.storage.replaced import decode_replaced
from trimaran.storage.settings import QueueSettings

TASK = RedriveTask("q", SimpleNamespace(task=7, moved=3))
PAUSED = QueueSettings(paused=True)
TOPIC = PutTopic("f.fifo", True, {"a": "1", "b": "2"})
SCHEDULE = PutSchedule("s", Plan("q", b"private", every_ms=60_000))
SUBSCRIPTION = PutSubscription("t", "s", "q", filter='{"private": ["a"]}')
QUOTA = PutQuota(Quota("q", queues=1))
KEY = CreateAccessKey(
    SHOP, b"private", ["viewer"], ["a", "b"], "", [KeyGrant(("producer",), ("c",))], [Trust("i", "sub", "v")]
)


def record(node, on, part="", refusal="", key=ADMIN):
    request = Request(node, remote=None)
    request[CHANGE] = Change(key, "", "", "change", on, part)
    node.app[AUDIT].record(request, 403 if refusal else 200, refusal)


async def flushed(node):
    node.audited = []
    await node.app[AUDIT].flush()
    return [(each.on, each.times, *(detail.new for detail in each.details)) for each in node.audited]


async def test_audit_records_are_merged_and_sent_after_each_interval(node, clock):
    for count in (1, 2):
        record(node, "q")
        record(node, "q")
        assert len(clock.timers) == 1
        clock.advance(FLUSH_INTERVAL_S)
        assert node.app[AUDIT]._tasks, "the event loop holds a task only weakly"
        await asyncio.sleep(0)
        times_ms = [NOW_S * 1000, NOW_S * 1000 + 500][:count]
        assert node.audited == [ChangeRecord(at_ms, "", ADMIN, "", "change", "q", 200, times=2) for at_ms in times_ms]
    await asyncio.sleep(0)
    assert not node.app[AUDIT]._tasks


async def test_audit_ignores_a_request_without_a_change(node):
    add_details(request := Request(node), Detail("a"))
    node.app[AUDIT].record(request, 200)
    assert await flushed(node) == []
    operations = Send("q", 1), DeleteQueue("q"), DeleteTopic("t"), SCHEDULE, RevokeAccessKey(SHOP), QUOTA
    assert [*map(changed_by, operations)] == [None, "q", "t", "s", SHOP, ""]


async def test_audit_record_has_limited_names_and_parts_and_no_secret(node, clock):
    parts = [*map(str, range(PARTS_MAX + 1))]
    for part in ("", "0", *parts):
        record(node, "q", part)
    record(node, "a" * 300, "b" * 300)
    record(node, f"{SHOP}:{'s' * 40}", f"{SHOP}:{'s' * 40}", "not-found")
    assert await flushed(node) == [
        ("q", PARTS_MAX + 3, ", ".join(parts[:-1])),
        (f"{'a' * 256}/{'b' * 256}", 1),
        (f"{SHOP}:****/{SHOP}:****", 1),
    ]
    assert not clock.timers


async def test_audit_limits_distinct_refusals_for_each_key_and_interval(node):
    names = [*map(str, range(REFUSED_MAX))]
    for _ in range(2):
        for name in ("0", *names, "excess"):
            record(node, name, "part", "forbidden")
        record(node, "allowed")
        record(node, "other", refusal="forbidden", key=SHOP)
        single = [*(f"{name}/part" for name in names[1:]), "…", "allowed", "other"]
        assert await flushed(node) == [("0", 2), *((name, 1) for name in single)]


async def details_of(node, operation):
    outcome, block = await node.submit(operation, timeout_ms=1)
    return describe_change(operation, decode_replaced(block).record if block else None, outcome)


def shown(details):
    return "; ".join(f"{each.name} {each.old or ''}>{each.new or ''}" for each in details)


@pytest.mark.parametrize(
    ("earlier", "operation", "expected"),
    [
        (None, PutQueue("new", QueueSettings(fair=True, tags={"a": "b"})), "fair >true; tags.a >b"),
        (PutQueue("q", QueueSettings(delay_ms=5)), PutQueue("q", QueueSettings()), "delay_ms 5>0"),
        (PutQueue("q", PAUSED), PutQueue("q", QueueSettings()), ""),
        (None, PutQueue("q", QueueSettings(), instead_of=PAUSED), "paused true>false"),
        (None, TOPIC, "fifo >true; labels.a >1; labels.b >2"),
        (TOPIC, PutTopic("f.fifo", labels={"a": "", "c": "3"}, when="there"), "labels.a 1>none; labels.c none>3"),
        (SUBSCRIPTION, DeleteTopic("t"), "subscriptions 1>"),
        (None, PutSubscription("t", "s", "q"), "queue >q; pattern >#; filter_on >attributes"),
        (
            SUBSCRIPTION,
            DeleteSubscription("t", "s"),
            "queue q>; pattern #>; filter (not logged)>; filter_on attributes>",
        ),
        (SCHEDULE, PutSchedule("s", Plan("q", b"other", every_ms=60_000)), "message (not logged)>(not logged)"),
        (SCHEDULE, PauseSchedule("s", True), "paused false>true"),
        (QUOTA, PutQuota(Quota("q", topics=2)), "queues 1>0; topics 0>2"),
        (QUOTA, DeleteQuota("q"), "queues 1>"),
        (PutRegistration("producer", "p", "n", "t"), DeleteRegistration("producer", "p"), "name n>; type t>"),
        (None, KEY, f"id >{SHOP}; roles >viewer; queues >a, b; trusts.1 >i:sub=v; grants.2 >producer:c"),
        (KEY, RevokeAccessKey(SHOP), "roles viewer>; queues a, b>; trusts.1 i:sub=v>; grants.2 producer:c>"),
    ],
    ids=lambda value: type(value).__name__,
)
async def test_audit_details_compare_with_the_stored_values(node, earlier, operation, expected):
    node.add_key(ADMIN)
    for each in filter(None, (PutQueue("q", QueueSettings()), PutTopic("t"), earlier)):
        node.change(each)
    assert shown(await details_of(node, operation)) == expected


@pytest.mark.parametrize(
    ("operation", "outcome", "expected"),
    [
        (AddSigningKey(b"private", b"", "drop"), None, "drop_old >true"),
        (RequireEncryption(False), None, "required >false"),
        (RecordKeys("seal", "ab"), None, "kind >seal; key_id >ab"),
        (PutPushTarget("q", PushSettings(b"private", 1, 2), 0), None, "timeout_ms >1; concurrency >2; format >body"),
        (ChangeMessage("q", 1, delay_ms=0), None, "delay_ms >0"),
        (ChangeMessage("q", 1, properties=b"private"), None, "attributes >(not logged)"),
        (StartRedrive("q", "to", RedriveFilter(body="private")), TASK, "task >7; to >to; filter.body >(not logged)"),
        (CancelRedrive("q", 7), TASK, "moved >3"),
        (PurgeQueue("q"), Purged(0), "purged >0"),
        (SetOwner("queue:q", []), None, "scope >[]"),
        (PutRegistration("producer", "p", "n" * 200, "t" * 201), None, f"name >{'n' * 200}; type >{'t' * 199}…"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_audit_details_show_new_values_but_no_content(operation, outcome, expected):
    assert shown(describe_change(operation, None, outcome)) == expected


def test_audit_details_count_all_messages_of_a_deleted_queue_if_they_are_known(node):
    node.change(PutQueue("q", PAUSED))
    queue = msgspec.structs.replace(find_queue(node.store, "q"), ready=1, leased=2, delayed=4, dead=8)
    assert shown(describe_change(DeleteQueue("q"), encode(queue), None)) == "messages 15>"
    assert describe_change(DeleteQueue("q"), None, None) == ()


@pytest.mark.parametrize(("short_by", "omitted"), [(0, "5"), (1, "4")])
def test_audit_details_put_settings_first_and_end_at_their_size_limit(short_by, omitted, monkeypatch):
    value = "v" * (DETAILS_BYTES_MAX // 20 - len(msgspec.json.encode(Detail("a.10", ""))))
    old = {f"a.{number}": value for number in range(10, 34)} | {"last": value[short_by:]}
    monkeypatch.setattr(audit_details, "_old_values", lambda *_: old)
    first, *_, last = describe_change(DeleteTopic("t"), None, None)
    assert (first.name, last) == ("last", Detail("more", new=omitted))
