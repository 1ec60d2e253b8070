"""The responses of the native API as decoded documents, for the command line and the console.

`make reference` generates this file from the types of the same names in the routes. Do not edit it. A node of an
earlier release omits the fields that were added since, so read those with `get`.
"""

# ruff: noqa: D101
from typing import Any, Literal, NotRequired, TypedDict


class SentMessageOut(TypedDict):
    message_id: int
    timestamp: NotRequired[str]
    duplicate: NotRequired[bool]


class SentOut(TypedDict):
    messages: list[SentMessageOut]


class ResultOut(TypedDict):
    receipt: str
    status: Literal["acked", "extended", "invalid", "nacked", "stale"]


class FilterTimeoutOut(TypedDict):
    message_id: int
    detail: str


class DeadOut(TypedDict):
    attempts: int
    consumer: str
    given_up: str
    message_id: int
    queue: str
    reason: str
    sent: str


class DeliveredOut(TypedDict):
    attempt: int
    attribute_types: NotRequired[dict[str, str]]
    attributes: dict[str, str | int | float | bool]
    body: NotRequired[str]
    body_base64: NotRequired[str]
    body_json: NotRequired[Any]
    dead: NotRequired[DeadOut]
    dedup_id: NotRequired[str]
    expires: NotRequired[str]
    first_delivered: NotRequired[str]
    group: NotRequired[str]
    key: NotRequired[str]
    message_id: int
    occurrence: NotRequired[str]
    priority: NotRequired[int]
    producer: NotRequired[str]
    receipt: str
    routing_key: NotRequired[str]
    schedule: NotRequired[str]
    timestamp: str
    topic: NotRequired[str]
    topic_message_id: NotRequired[int]


class ReceivedOut(TypedDict):
    ack_results: NotRequired[list[ResultOut]]
    given_up: NotRequired[FilterTimeoutOut]
    indexing: NotRequired[bool]
    messages: list[DeliveredOut]


class ResultsOut(TypedDict):
    results: list[ResultOut]


class ListedOut(TypedDict):
    attempts: int
    attribute_types: NotRequired[dict[str, str]]
    attributes: dict[str, str | int | float | bool]
    body: NotRequired[str]
    body_base64: NotRequired[str]
    body_json: NotRequired[Any]
    consumer: NotRequired[str]
    dead: NotRequired[DeadOut]
    dedup_id: NotRequired[str]
    due: str | None
    expires: NotRequired[str]
    first_delivered: NotRequired[str]
    group: NotRequired[str]
    key: NotRequired[str]
    last_delivered: NotRequired[str]
    message_id: int
    occurrence: NotRequired[str]
    priority: NotRequired[int]
    producer: NotRequired[str]
    routing_key: NotRequired[str]
    schedule: NotRequired[str]
    state: Literal["dead", "delayed", "leased", "ready"]
    timestamp: str
    topic: NotRequired[str]
    topic_message_id: NotRequired[int]


class PageOut(TypedDict):
    messages: list[ListedOut]


class FateOut(TypedDict):
    event: str
    timestamp: NotRequired[str]
    reason: NotRequired[str]
    queue: NotRequired[str]
    message_id: NotRequired[int]
    state: NotRequired[str]
    link: NotRequired[str]


class CompletionOut(TypedDict):
    message_id: int
    state: str
    reason: NotRequired[str]
    note: NotRequired[str]
    fate: NotRequired[FateOut]


class EventOut(TypedDict):
    timestamp: str
    event: str
    consumer: NotRequired[str]
    queue: NotRequired[str]
    reason: NotRequired[str]
    message_id: NotRequired[int]


class HistoryOut(TypedDict):
    message_id: int
    timestamp: str
    here: bool
    events: list[EventOut]
    forgotten: int
    fate: NotRequired[FateOut]


class ReasonOut(TypedDict):
    code: str
    until: NotRequired[str]
    detail: NotRequired[str]


class ReasonsOut(TypedDict):
    message_id: int
    state: str
    reasons: list[ReasonOut]


class CountsOut(TypedDict):
    sent: int
    delivered: int
    acked: int
    nacked: int
    lease_ended: int
    expired: int
    given_up: int
    cancelled: int
    dropped: int
    purged: int


class QueueFilterOut(TypedDict):
    filter: dict[str, Any]
    filter_on: Literal["attributes", "body"]
    last_used: str
    unindexed: int
    given_up: NotRequired[FilterTimeoutOut]


class QueueOut(TypedDict):
    queue: str
    settings: dict[str, Any]
    created: str
    ready: int
    leased: int
    delayed: int
    bytes: int
    dead: int
    backlog: int
    oldest: str | None
    counts: CountsOut
    last_id: int
    active: NotRequired[str]
    filters: NotRequired[list[QueueFilterOut]]


class QueuesOut(TypedDict):
    queues: list[QueueOut]


class QueuePutOut(TypedDict):
    queue: str
    settings: dict[str, Any]
    changed: bool
    warnings: NotRequired[list[str]]


class PurgedOut(TypedDict):
    purged: int


class SendsOut(TypedDict):
    queue: str
    messages: list[SentMessageOut]


class CommittedOut(TypedDict):
    acked: int
    nacked: int
    extended: int
    sends: list[SendsOut]


class DeadGroupOut(TypedDict):
    reason: str
    queue: str
    count: int
    first_id: int
    last_id: int
    first_given_up: str
    last_given_up: str
    example: NotRequired[str]


class DeadLettersOut(TypedDict):
    groups: list[DeadGroupOut]
    complete: bool
    after: int


class RetriedOut(TypedDict):
    queue: str
    message_id: int


class CauseOut(TypedDict):
    code: str
    title: str
    remedy: str
    queue: NotRequired[str]


class RedriveOut(TypedDict):
    task: int
    queue: str
    state: str
    messages: int
    looked: int
    moved: int
    held: int
    started: str
    ended: NotRequired[str]
    undoes: NotRequired[int]
    to: NotRequired[str | None]
    filter: NotRequired[dict[str, Any]]
    destinations: NotRequired[dict[str, int]]
    rate: NotRequired[dict[str, int]]
    cause: NotRequired[CauseOut]


class PreviewOut(TypedDict):
    dry_run: bool
    looked: int
    held: int
    destinations: dict[str, int]
    complete: bool
    after: int


class RedrivesOut(TypedDict):
    tasks: list[RedriveOut]


class PlacedOut(TypedDict):
    queue: str
    subscription: str
    message_id: int
    duplicate: NotRequired[bool]


class RoutedOut(TypedDict):
    message_id: int
    timestamp: str
    queues: list[PlacedOut]
    duplicate: NotRequired[bool]


class PublishedOut(TypedDict):
    messages: list[RoutedOut]


class VerdictOut(TypedDict):
    subscription: str
    queue: str
    takes: bool
    why: NotRequired[str]


class DryRunMessageOut(TypedDict):
    queues: list[str]
    subscriptions: list[VerdictOut]


class DryRunOut(TypedDict):
    dry_run: bool
    messages: list[DryRunMessageOut]


class TopicOut(TypedDict):
    topic: str
    fifo: bool
    created: str
    subscriptions: int
    published: int
    labels: NotRequired[dict[str, str]]


class TopicsOut(TypedDict):
    topics: list[TopicOut]


class TopicPutOut(TypedDict):
    topic: str
    fifo: bool
    changed: bool


class SubscriptionOut(TypedDict):
    topic: str
    subscription: str
    queue: str
    pattern: str
    filter: dict[str, Any] | None
    filter_on: Literal["attributes", "body"]
    dead_letter_queue: str | None
    created: str
    queue_exists: bool


class SubscriptionsOut(TypedDict):
    subscriptions: list[SubscriptionOut]


class SubscriptionPutOut(TypedDict):
    topic: str
    subscription: str
    queue: str
    pattern: str
    filter: dict[str, Any] | None
    filter_on: Literal["attributes", "body"]
    dead_letter_queue: str | None
    changed: bool


class LastOut(TypedDict):
    message_id: int
    occurrence: str
    sent: str


class ErrorOut(TypedDict):
    at: str
    detail: str


class ScheduleOut(TypedDict):
    catch_up: Literal["all", "none", "one"]
    changed: NotRequired[str]
    created: str
    cron: NotRequired[str]
    every_ms: NotRequired[int]
    last: NotRequired[LastOut]
    last_error: NotRequired[ErrorOut]
    last_missed: NotRequired[str]
    last_skipped: NotRequired[str]
    message: dict[str, Any]
    next: list[str]
    overlap: Literal["allow", "skip"]
    paused: bool
    queue: NotRequired[str]
    routing_key: NotRequired[str]
    schedule: str
    sent: int
    skipped: int
    time_zone: NotRequired[str]
    topic: NotRequired[str]


class SchedulesOut(TypedDict):
    schedules: list[ScheduleOut]


class SchedulePutOut(TypedDict):
    schedule: str
    changed: bool
    next: list[str]


class RegistrationOut(TypedDict):
    id: str
    name: str
    type: str
    registered: str
    seen: str | None
    waiting: NotRequired[int]


class ProducersOut(TypedDict):
    producers: list[RegistrationOut]


class RegistrationPutOut(TypedDict):
    id: str
    changed: bool


class ConsumersOut(TypedDict):
    consumers: list[RegistrationOut]


class QuotaIn(TypedDict):
    queues: NotRequired[int]
    topics: NotRequired[int]
    schedules: NotRequired[int]
    parties: NotRequired[int]
    stored_bytes: NotRequired[int]
    requests_per_s: NotRequired[int]


class UsageOut(TypedDict):
    queues: int
    topics: int
    schedules: int
    parties: int
    stored_bytes: NotRequired[int]


class QuotaOut(TypedDict):
    pattern: str
    limits: QuotaIn
    used: UsageOut


class QuotasOut(TypedDict):
    quotas: list[QuotaOut]


class QuotaPutOut(TypedDict):
    pattern: str
    limits: QuotaIn


class DetailOut(TypedDict):
    name: str
    old: str | None
    new: str | None


class AuditedChangeOut(TypedDict):
    timestamp: str
    key: str
    address: str
    what: str
    on: str
    status: int
    refusal: str
    times: int
    node: str
    key_note: str
    details: list[DetailOut]


class AuditOut(TypedDict):
    changes: list[AuditedChangeOut]
    silent: list[str]


class ProblemFoundOut(TypedDict):
    code: str
    severity: Literal["critical", "note", "warning"]
    what: str
    remedy: str
    command: NotRequired[str]
    since: NotRequired[str]
    node: NotRequired[str]
    queue: NotRequired[str]
    message_id: NotRequired[int]
    schedule: NotRequired[str]


class ProblemsOut(TypedDict):
    problems: list[ProblemFoundOut]
    more: dict[str, int]


class FoundMessageOut(TypedDict):
    queue: str
    message_id: int
    state: Literal["dead", "delayed", "leased", "ready"]
    timestamp: str
    by: Literal["consumer", "content", "id", "key"]
    excerpt: NotRequired[str]


class SearchOut(TypedDict):
    queues: list[str]
    messages: list[FoundMessageOut]
    producers: list[str]
    consumers: list[str]
    after: NotRequired[int]


class FlowSampleOut(TypedDict):
    timestamp: str
    in_per_s: float
    out_per_s: float
    ready: int
    oldest_ms: int
    drain_ms: int | None


class FlowOut(TypedDict):
    in_per_s: float | None
    out_per_s: float | None
    step_ms: int
    samples: list[FlowSampleOut]


class HolderOut(TypedDict):
    consumer: str
    leased: int
    message_id: int
    since: str
    until: str


class HoldersOut(TypedDict):
    holders: list[HolderOut]
    more: int


class WaitingConsumerOut(TypedDict):
    consumer: str
    receives: int
    messages: int
    waited_ms: int
    has_filter: bool


class WaitingOut(TypedDict):
    waiting: list[WaitingConsumerOut]
    more: int


class DeadSummaryOut(TypedDict):
    queue: str
    reason: str
    attempts: int
    timestamp: str


class SummaryOut(TypedDict):
    message_id: int
    state: Literal["dead", "delayed", "leased", "ready"]
    attempts: int
    timestamp: str
    due: NotRequired[str]
    consumer: NotRequired[str]
    key: NotRequired[str]
    body_bytes: int
    excerpt: NotRequired[str]
    last_error: NotRequired[str]
    dead: NotRequired[DeadSummaryOut]


class BrowseOut(TypedDict):
    messages: list[SummaryOut]
    cursor: str | None


class ScrubReport(TypedDict):
    bytes: int
    passes: int
    began_ms: int
    ended_ms: int
    damages: int
    repairs: int
    disagreement: str | None
    ailing: dict[str, str]
    damaged_messages: int
    known_finding: str | None


class NodeStatus(TypedDict):
    name: str
    address: str
    reachable: bool
    role: Literal["learner", "voter"]
    held_index: int | None
    copy_percent: int | None
    scrub: ScrubReport | None
    trouble: str | None
    release: str | None
    level_max: int | None
    shortage: NotRequired[str]


class ShardStatus(TypedDict):
    shard: int
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    trouble: str | None
    shortage: str | None
    replicas: NotRequired[list[NodeStatus]]


class Status(TypedDict):
    node: str
    nodes: list[NodeStatus]
    shards: list[ShardStatus]
    warnings: list[str]
    cluster: str
    level: int
    shards_changing: NotRequired[bool]


class ShardScrubStarted(TypedDict):
    shard: int
    asked_ms: int


class ShardFailure(TypedDict):
    shard: int
    cause: str


class ScrubStartedOut(TypedDict):
    asked_ms: int
    shards: NotRequired[list[ShardScrubStarted]]
    failures: NotRequired[list[ShardFailure]]


class ShardDigest(TypedDict):
    shard: int
    applied_index: int
    digest: str
    records: int


class DigestOut(TypedDict):
    node: str
    shards: list[ShardDigest]
    failures: NotRequired[list[ShardFailure]]


class MemberOut(TypedDict):
    name: str
    address: NotRequired[str]


class ReplicaOut(TypedDict):
    node: str
    address: str
    role: Literal["follower", "leader", "learner"]
    problem: str | None
    store_bytes: int | None
    core_percent: float | None


class Load(TypedDict):
    queues: int
    topics: int
    schedules: int
    stored_bytes: int
    messages_per_s: float


class ShardOut(TypedDict):
    shard: int
    patterns: list[str]
    leader: str | None
    replicas: list[ReplicaOut]
    load: Load | None


class TaskBody(TypedDict):
    kind: Literal["assign", "move", "split"]
    shard: int
    target: int
    patterns: list[str]
    nodes: list[str]
    leaving: str


class CurrentTask(TypedDict):
    number: int
    task: TaskBody
    phase: Literal["cancelled", "copying", "decided"]
    percent: int
    problem: str | None


class ShardChangeOut(TypedDict):
    version: int
    current: CurrentTask | None
    planned: list[TaskBody]
    failure: str | None


class ShardsOut(TypedDict):
    enabled: bool
    shards: list[ShardOut]
    drained: list[str]
    change: ShardChangeOut


class FamilyOut(TypedDict):
    shard: int
    names: list[str]
    load: Load


class FamiliesOut(TypedDict):
    families: list[FamilyOut]


class PlannedTask(TypedDict):
    task: TaskBody
    load: Load
    copied_bytes: int


class PlanOut(TypedDict):
    version: int
    steps: list[PlannedTask]
    drained: list[str]
    notes: list[str]


class LevelOut(TypedDict):
    level: int


class ResyncOut(TypedDict):
    source: str
    nodes: list[str]


class BackupStatusOut(TypedDict):
    last_backup: str | None
    every_ms: int
    restored_to: str | None
    paused: bool


class KeyOut(TypedDict):
    id: str
    roles: list[str]
    queues: list[str]
    note: str
    created: str
    last_used: str | None


class KeysOut(TypedDict):
    keys: list[KeyOut]
    silent: list[str]


class CreatedKeyOut(TypedDict):
    id: str
    roles: list[str]
    queues: list[str]
    note: str
    created: str
    last_used: str | None
    secret: str
