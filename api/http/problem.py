"""Problem documents (RFC 9457): each refusal names the field, the limit and the remedy."""

from __future__ import annotations

import secrets
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import structlog
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.http.fields import Count, Id, Time, said
from trimaran.api.http.legacy import LEGACY, LEGACY_PROBLEM_TYPES
from trimaran.api.http.meter import PROBLEM
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.leader.disk_space import STORE_FULL
from trimaran.cluster.replica.reset import REPLICA_DAMAGED
from trimaran.storage.limits import FILTER_NESTING_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.queries.final_states import FORGOTTEN, PURGED
from trimaran.storage.work.history import FINAL_EVENTS

CONTENT_TYPE = "application/problem+json"
SERVER = "trimaran"
_TYPE = "urn:trimaran:"
_log = structlog.get_logger()


class FateOut(msgspec.Struct):
    """The end of a message that is not in its queue any more. forgotten: it was acked, or ended otherwise so long
    ago that it is not remembered."""

    event: Annotated[str, said(enum=[*sorted(FINAL_EVENTS), PURGED, FORGOTTEN])]
    timestamp: Time | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    queue: Annotated[str, said("Where it is now, or was last.")] | UnsetType = UNSET
    message_id: Annotated[Id, said("Its id there.")] | UnsetType = UNSET
    state: Annotated[str, said("How it stands there, or what became of it there.")] | UnsetType = UNSET
    link: Annotated[str, said("The path to it.")] | UnsetType = UNSET


class _Cause(TypedDict):
    type: str
    title: str
    status: Count
    detail: str


class ProblemOut(_Cause, total=False):
    """Why a request was refused or failed, as RFC 9457 has it."""

    field: str
    limit: int
    quota: Annotated[str, said("Whose quota it is: a pattern for names, or an access key.")]
    used: Annotated[int, said("How much there is already of what the quota limits.")]
    stale: Annotated[list[str], said("Where in the request the receipts stand that were stale.")]
    queue: Annotated[str, said("Because of which queue nothing was published.")]
    remedy: str
    outcome: Literal["unknown", "not_done"]
    fate: FateOut
    id: Annotated[str, said("Under which the node's log tells more of its mistake.")]
    former_type: Annotated[str, LEGACY]


class Problem(Exception):
    """An answer that is not what the client hoped for. `more` are members such as field, limit and remedy."""

    def __init__(self, status: int, slug: str, title: str, detail: str, **more: Any) -> None:
        super().__init__(detail)
        self.status, self.slug = status, slug
        self.headers: dict[str, str] = {}
        self.document = {"type": _TYPE + slug, "title": title, "status": status, "detail": detail, **more}
        if slug in LEGACY_PROBLEM_TYPES:
            self.document["former_type"] = _TYPE + LEGACY_PROBLEM_TYPES[slug]

    @classmethod
    def of(cls, document: dict[str, Any]) -> Problem:
        """The problem that has this document."""
        more = dict(document)
        status, slug = more.pop("status"), more.pop("type").removeprefix(_TYPE)
        return cls(status, slug, more.pop("title"), more.pop("detail"), **more)

    def response(self) -> web.Response:
        """The HTTP answer."""
        headers = {"Content-Type": CONTENT_TYPE, "Cache-Control": "no-store", "Server": SERVER}
        if self.status == 503:
            headers["Retry-After"] = "1"
        headers |= self.headers
        response = web.Response(status=self.status, body=msgspec.json.encode(self.document), headers=headers)
        response[PROBLEM] = self.slug
        return response


def invalid(field: str, detail: str, remedy: str, limit: int | None = None, status: int = 400) -> Problem:
    """A request that says something it may not say."""
    more: dict[str, Any] = {"field": field, "remedy": remedy}
    if limit is not None:
        more["limit"] = limit
    slug = "too-large" if status == 413 else "invalid-request"
    return Problem(status, slug, "The request is not valid", f"{field}: {detail}", **more)


TOO_DEEP = f"this is nested too deeply; in a filter, objects are nested at most {FILTER_NESTING_MAX} deep"


def too_deep(field: str = "$") -> Problem:
    """Return the problem for a value that is nested more deeply than the decoder's stack allows."""
    return invalid(field, TOO_DEEP, "Use fewer levels of objects and arrays.", FILTER_NESTING_MAX)


def out_of_range(field: str, lowest: int, highest: int, limit: int | None = None) -> Problem:
    """A number that is too small or too large."""
    remedy = f"Give a number from {lowest} to {highest}."
    if field.endswith("_ms"):
        remedy = f"Give milliseconds, from {_in_words(lowest)} to {_in_words(highest)}."
    return invalid(field, f"from {lowest} to {highest} is allowed", remedy, highest if limit is None else limit)


def _in_words(milliseconds: int) -> str:
    """A number of milliseconds, with what that is in a larger unit."""
    for unit, length in (("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1000)):
        count, rest = divmod(milliseconds, length)
        if count and not rest:
            return f"{milliseconds} ({count} {unit}{'s' if count > 1 else ''})"
    return str(milliseconds)


REFUSALS: dict[str, tuple[int, str, str]] = {
    # code: (status, title, remedy)
    refusals.QUEUE_NOT_FOUND: (404, "There is no such queue", "Create it with PUT /v1/queues/{queue}."),
    refusals.QUEUE_LIMIT: (409, "There are too many queues", "Delete queues that are not needed."),
    refusals.QUEUE_EXISTS: (409, "There is such a queue", "Use it, or another name."),
    refusals.QUEUE_DELETED_RECENTLY: (
        409,
        "A queue of this name was deleted just now",
        "Wait a minute, or use another name.",
    ),
    refusals.QUEUE_PURGED_RECENTLY: (409, "The queue was purged just now", "Wait a minute."),
    refusals.QUEUE_CHANGED: (
        409,
        "Messages have come in since you looked",
        "Nothing was done. Look at the queue again, and decide whether these shall go as well.",
    ),
    refusals.SETTINGS_CHANGED: (
        409,
        "The settings are not those that were to be replaced",
        "GET the queue, and try again.",
    ),
    refusals.DEDUP_ID_REQUIRED: (
        400,
        "A message needs a dedup id",
        "Give one, or set the queue's dedup_by to content.",
    ),
    refusals.BODY_TOO_LARGE: (413, "A body is too large", "Send less, or raise the queue's body_bytes_max."),
    refusals.MALFORMED: (400, "The operation is malformed", "Send it as /openapi.json describes."),
    refusals.DAMAGED: (
        503,
        "A message was damaged between the node that took it and the leader",
        "Send it again. Should it happen often, test that node's memory.",
    ),
    refusals.STALE_OPERATION: (409, "The request came too late", "Nothing has happened: send it again."),
    refusals.IDEMPOTENCY_MISMATCH: (
        422,
        "The Idempotency-Key was used for another request",
        "Use a new key for a new request, and the same key only to repeat one.",
    ),
    refusals.IDEMPOTENCY_WINDOW_FULL: (
        429,
        "Too much is remembered under this access key's Idempotency-Keys",
        "Try again in some minutes, or without one. Only keys for requests with very large answers come to this.",
    ),
    refusals.QUOTA_EXCEEDED: (507, "A quota is used up", "Use less, or have an admin raise it: trimaran quotas set."),
    refusals.SHARE_EXCEEDED: (
        507,
        "An access key may not make more than are left for all others",
        "Delete some, or have an admin make it.",
    ),
    refusals.QUOTA_NOT_FOUND: (404, "There is no such quota", "GET /v1/quotas lists them."),
    refusals.QUOTA_LIMIT: (409, "There are too many quotas", "Delete some, or use patterns for more names."),
    refusals.ACCESS_KEY_NOT_FOUND: (404, "There is no such access key", "GET /v1/keys lists them."),
    refusals.ACCESS_KEY_EXISTS: (409, "There is such an access key", "Send the request again: it gets another id."),
    refusals.ACCESS_KEY_LIMIT: (409, "There are too many access keys", "Revoke those that are not needed."),
    refusals.FIRST_ADMIN: (409, "The first access key must be an admin's", "Make one with the role admin first."),
    refusals.LAST_ADMIN: (
        409,
        "The last admin's key goes last",
        "Make another admin's key first, or revoke all others first.",
    ),
    refusals.QUEUE_FULL: (
        507,
        "The queue is full",
        "Receive and ack messages, send fewer at once, or raise its limits.",
    ),
    refusals.SETTING_FIXED: (
        409,
        "The setting of an existing queue cannot change",
        "Delete the queue first, or use another.",
    ),
    refusals.DEAD_LETTER_KIND: (
        409,
        "The dead-letter queue is of the other kind",
        "The dead-letter queue of a fifo queue is fifo, that of any other is not.",
    ),
    refusals.DEAD_LETTER_DENIED: (
        409,
        "The dead-letter queue does not take this queue's messages",
        "Name the queue in its dead_letters_from, or choose another.",
    ),
    refusals.GROUP_REQUIRED: (400, "A message of a fifo queue needs a group", "Give the message a group."),
    refusals.PRIORITY_NOT_ALLOWED: (
        400,
        "A queue whose groups decide the order has no priorities",
        "Send without priority, or to a queue that is neither fifo nor fair and limits no groups.",
    ),
    refusals.CONSUMER_REQUIRED: (400, "A single-active queue must know its consumers", "Name the consumer."),
    refusals.MESSAGE_NOT_FOUND: (
        404,
        "There is no such message",
        "GET /v1/queues/{queue}/messages/{message_id} says what became of it.",
    ),
    refusals.MESSAGE_LEASED: (
        409,
        "The message is leased",
        "Wait until it is nacked or its lease ends: GET …/why says when, and who holds it.",
    ),
    refusals.FILTER_NOT_ALLOWED: (
        409,
        "A queue whose groups decide the order takes no filters",
        "Receive without a filter, or have a topic route what you want to another queue (docs/use/topics.md).",
    ),
    refusals.FILTER_LIMIT: (
        429,
        "Consumers ask with too many different filters",
        "Use one of the filters that GET /v1/queues/{queue} tells, exactly as it is; unused ones go after ten minutes.",
    ),
    refusals.REGISTRATION_NOT_FOUND: (
        404,
        "It is not registered",
        "Register it with PUT; nobody has to be to send or receive.",
    ),
    refusals.REGISTRATION_LIMIT: (
        409,
        "There are too many producers and consumers",
        "Delete those that are not needed.",
    ),
    refusals.SCHEDULE_NOT_FOUND: (404, "There is no such schedule", "Create it with PUT /v1/schedules/{schedule}."),
    refusals.SCHEDULE_LIMIT: (409, "There are too many schedules", "Delete schedules that are not needed."),
    refusals.TOPIC_NOT_FOUND: (404, "There is no such topic", "Create it with PUT /v1/topics/{topic}."),
    refusals.TOPIC_LIMIT: (409, "There are too many topics", "Delete topics that are not needed."),
    refusals.TOPIC_FIXED: (409, "A topic is fifo for good, or not at all", "Delete it first, or use another name."),
    refusals.TOPIC_KIND: (409, "A fifo queue takes messages of fifo topics only", "Choose another queue or topic."),
    refusals.SUBSCRIPTION_NOT_FOUND: (
        404,
        "There is no such subscription",
        "Create it with PUT /v1/topics/{topic}/subscriptions/{subscription}.",
    ),
    refusals.SUBSCRIPTION_LIMIT: (409, "A topic has too many subscriptions", "Delete some, or use another topic."),
    refusals.SUBSCRIPTION_CHANGED: (409, "The subscription has changed meanwhile", "Read it, and put it again."),
    refusals.LABELS_LIMIT: (413, "A topic's labels are too large", "Take some off: `limit` bytes are allowed in all."),
    refusals.COPIES_LIMIT: (413, "One publish goes to too many queues at once", "Publish fewer messages at a time."),
    refusals.MATCHING_TOO_LONG: (
        413,
        "Finding out who wants these messages takes too long",
        "Publish fewer messages at a time, or make the topic's patterns and filters simpler.",
    ),
    refusals.TARGETS_CHANGED: (409, "The topic's subscriptions were changed at the same moment", "Publish again."),
    refusals.ROUTES_NOT_FOUND: (
        404,
        "Nothing is known of such a message",
        "Where messages went is remembered for a day, of so many publishes as docs/use/topics.md says.",
    ),
    refusals.STALE_RECEIPT: (
        409,
        "A receipt is stale: nothing was done",
        "Leave it out, and receive the message again.",
    ),
    refusals.NOT_A_DEAD_LETTER: (
        409,
        "The message is not a dead letter",
        "It was never dead-lettered, or was already retried. To deliver a delayed message now, set its delay to 0.",
    ),
    refusals.RETRY_FORBIDDEN: (
        403,
        "The access key does not cover the dead letter's source queue",
        "Use a key whose queue patterns match both queues.",
    ),
    refusals.REDRIVE_NOT_FOUND: (
        404,
        "There is no such redrive task",
        "List them with GET /v1/queues/{queue}/redrive; the oldest are forgotten.",
    ),
    refusals.REDRIVE_RUNNING: (409, "The queue has a redrive task that runs", "Wait for its end, or cancel it."),
    refusals.REDRIVE_IS_UNDO: (409, "An undo cannot be undone", "Redrive the queue again."),
    refusals.REDRIVE_TO_NOT_FOUND: (404, "The queue to move to does not exist", "Create it, or name another as to."),
    refusals.REDRIVE_TO_KIND: (
        409,
        "The queue to move to is of the other kind",
        "Messages of a fifo queue move to fifo queues, those of any other do not.",
    ),
    refusals.REDRIVE_TO_FULL: (
        507,
        "The queue to move to is full",
        "Make room there, and redrive again: nothing is lost.",
    ),
    refusals.REDRIVE_TARGETS: (409, "There are too many queues to move to", "Redrive with a filter by queue."),
    refusals.REDRIVE_PURGED: (409, "The queue was purged", "There is nothing left to move."),
    refusals.REDRIVE_FILTER: (
        400,
        "The filter cannot be read",
        "Run the same version on all nodes; see docs/use/filters.md.",
    ),
    refusals.UPGRADE_NOT_FINISHED: (
        409,
        "The cluster's upgrade is not finished",
        "Upgrade every node, then run: trimaran cluster upgrade finish.",
    ),
    refusals.MEMBERS_NOT_READY: (
        409,
        "Not all members are ready",
        "Start these nodes on the new release, or remove one that is gone for good. See: trimaran cluster upgrade.",
    ),
    REPLICA_DAMAGED: (503, "This node's replica is damaged", "Ask another node; this one repairs itself if it can."),
    STORE_FULL: (507, "There is no room for more messages", "Receive and ack messages, or give the nodes more disk."),
}
"""The answer to each refusal of the rules."""


BATCH_PLACE = "$.messages[{position}]"
"""Where a message of a batch stands in a request."""


def refused(refusal: Refused, place: str = BATCH_PLACE) -> Problem:
    """The problem that a refusal is. `place` is where the message at fault stands in the request."""
    status, title, remedy = REFUSALS[refusal.code]
    more: dict[str, Any] = {"remedy": remedy}
    detail, where = title + ".", place.format(position=refusal.position)
    if status == 503:
        more["outcome"] = "not_done"
    if refusal.limit:
        more["limit"] = refusal.limit
    match refusal.code:
        case refusals.BODY_TOO_LARGE:
            more["field"] = f"{where}.body"
            detail = f"{more['field']}: the queue takes bodies of at most {refusal.limit} bytes."
        case refusals.QUEUE_FULL:
            detail = f"{title}: its {refusal.detail} is {refusal.limit}."
        case refusals.QUOTA_EXCEEDED | refusals.SHARE_EXCEEDED:
            detail = quota_detail(refusal)
            more |= {"quota": refusal.queue, "used": refusal.used}
        case refusals.UPGRADE_NOT_FINISHED:
            detail = f"This request needs level {refusal.limit}."
        case refusals.MEMBERS_NOT_READY:
            detail = f"Unreachable, or on a release below level {refusal.limit}: {refusal.detail}."
        case refusals.SETTING_FIXED:
            more["field"] = f"$.{refusal.detail}"
        case refusals.GROUP_REQUIRED:
            more["field"] = f"{where}.group"
        case refusals.PRIORITY_NOT_ALLOWED:
            more["field"] = f"{where}.priority"
        case refusals.DEDUP_ID_REQUIRED:
            more["field"] = f"{where}.dedup_id"
    return Problem(status, refusal.code.replace("_", "-"), title, detail, **more)


def quota_detail(refusal: Refused) -> str:
    """Whose quota it is that is used up, of what, how much there is and may be."""
    what = refusal.detail.replace("_", " ")
    if refusal.code == refusals.SHARE_EXCEEDED:
        return f"{refusal.queue} has made {refusal.used} {what}, and no more are left for all others."
    return f"{refusal.queue} has {refusal.used} {what}, and its quota is {refusal.limit}."


def upgrade_detail(refusal: Refused) -> str:
    """Explain in one message, for SQS and SNS, that a request needs a higher level."""
    _, title, remedy = REFUSALS[refusals.UPGRADE_NOT_FINISHED]
    return f"{title}: this request needs level {refusal.limit}. {remedy}"


def of_http(error: web.HTTPException) -> web.Response:
    """The problem document for a refusal of aiohttp itself."""
    remedy = "Leave the header out." if error.status == 417 else "GET /openapi.json lists what there is."
    detail = "Expect: 100-continue is all that can be expected." if error.status == 417 else f"{error.reason}."
    answer = Problem(error.status, "http", error.reason, detail, remedy=remedy).response()
    if "Allow" in error.headers:
        answer.headers["Allow"] = _allowed_methods(error)
    return answer


def _allowed_methods(error: web.HTTPException) -> str:
    return ",".join(filter(None, (error.headers.get("Allow"), "OPTIONS")))


@web.middleware
async def tell_problems(request: web.Request, handler: Any) -> web.StreamResponse:
    """Turn everything that is raised into a problem document; what was not foreseen is logged, not shown."""
    try:
        response: web.StreamResponse = await handler(request)
        return response
    except web.HTTPException as error:
        if error.status < 400:
            raise
        if request.method == "OPTIONS" and (error.status == 405 or request.raw_path == "*"):
            return web.Response(status=204, headers={"Allow": _allowed_methods(error), "Server": SERVER})
        return of_http(error)
    except Exception as error:
        return problem_of(error, request.method).response()


def problem_of(error: Exception, method: str) -> Problem:
    """Find the problem to tell of what a handler has raised."""
    if isinstance(error, Problem):
        return error
    if isinstance(error, ClusterError):
        title, remedy = "The cluster cannot answer now", REMEDIES[error.outcome]
        return Problem(503, "cluster-trouble", title, f"{error.detail}.", outcome=error.outcome, remedy=remedy)
    number = secrets.token_hex(8)
    _log.error("a request failed unexpectedly", id=number, method=method, exc_info=error)
    remedy = "Report it with the id; the node's log tells more."
    return Problem(500, "unexpected", "The node made a mistake", f"Error {number}.", id=number, remedy=remedy)


REMEDIES = {
    "not_done": "Nothing has happened. Send the request again, to any node.",
    "unknown": "It may have happened. Send it again with the same Idempotency-Key: it takes effect once.",
}
