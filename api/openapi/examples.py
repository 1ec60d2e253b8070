"""Example requests and responses for /openapi.json.

The examples form one scenario, which a test runs in order against a node. The receipts are real, because a receive with
an Idempotency-Key always gets the same lease token.
"""

from __future__ import annotations

from typing import Any, NamedTuple


class Example(NamedTuple):
    """An example request and its response.

    `request_line` is the method and path, and `key` the Idempotency-Key. `response` is the whole response body.
    If it is None, the response is not shown, and the test only validates it against its schema.
    """

    request_line: str
    body: Any = None
    status: int = 200
    response: Any = None
    key: str = ""

    @property
    def method(self) -> str:
        """The method in lower case, as OpenAPI spells it."""
        return self.request_line.partition(" ")[0].lower()

    @property
    def path(self) -> str:
        """The path with its query string."""
        return self.request_line.partition(" ")[2]


_AT = "2023-11-14T22:13:20.000Z"
_ORDER = {
    "message_id": 1,
    "state": "ready",
    "attempts": 0,
    "due": None,
    "attributes": {"colour": "red"},
    "body": "one sloop",
    "timestamp": _AT,
    "key": "order 7",
}
_NO_WIND = {"dead": {"reason": ["no wind"]}}
_TRIP = "1655f004e91237fbf1"
_R1 = "17a314955fe9792391"
_R3 = "17a314955fe9792393"
_R4 = "17a314955fe9792394"

_FILE = {"scope": ["hook*"], "file_settings": ["lease_ms"]}
_DIGEST = {
    "cron": "0 9 * * MON-FRI",
    "time_zone": "Europe/Berlin",
    "queue": "mails",
    "message": {"body": "what is new", "attributes": {"to": "crew"}, "ttl_ms": 3_600_000},
    "catch_up": "none",
}
_MORNINGS = [f"2023-11-{day}T08:00:00.000Z" for day in (15, 16, 17, 20, 21)]

PUSH_URL = "https://app.example/hooks/mail"
"""Whatever runs the examples with push turned on must replace this with the URL of its own server."""
WEBHOOK_ID = "3f0c5c1e-8a47-4d0b-9d5e-0c2b7a1e6f44"
PUSH_SECRET = "whsec_ZXhhbXBsZSBvbmx5LCBuZXZlciB1c2UgdGhpcyBrZXk="
_TARGET = {
    "queue": "hooks",
    "url": PUSH_URL,
    "timeout_ms": 15_000,
    "concurrency": 20,
    "header_names": ["X-Team"],
    "format": "body",
    "state": "active",
    "created": _AT,
}

EXAMPLES: tuple[Example, ...] = (
    Example("PUT /v1/queues/dead", {}, 201),
    Example("PUT /v1/queues/mails", {}, 201),
    Example("PUT /v1/queues/orders", {"attempts_max": 5, "dead_letter_queue": "dead", "history_ms": 3_600_000}, 201),
    Example("PATCH /v1/queues/orders", {"lease_ms": 30_000}),
    Example("GET /v1/queues?limit=100"),
    Example("GET /v1/problems", response={"problems": [], "more": {}}),
    Example("GET /v1/queues/orders?consistency=local"),
    # --- messages -----------------------------------------------------------------------------------------------------
    Example(
        "POST /v1/queues/orders/messages",
        {"body": "one sloop", "key": "order 7", "attributes": {"colour": "red"}},
        201,
        {"messages": [{"message_id": 1, "timestamp": _AT}]},
        key="7f3a",
    ),
    Example("GET /v1/flow"),
    Example("GET /v1/queues/orders/flow?span=2h"),
    Example("GET /v1/queues/orders/holders"),
    Example("GET /v1/queues/orders/waiting"),
    Example("GET /v1/queues/orders/browse?state=ready"),
    Example(
        "GET /v1/search?text=order%207",
        response={
            "queues": [],
            "messages": [{"queue": "orders", "message_id": 1, "state": "ready", "timestamp": _AT, "by": "key"}],
            "producers": [],
            "consumers": [],
        },
    ),
    Example(
        "POST /v1/queues/orders/messages",
        {
            "messages": [
                {"body": "two oars", "delay_ms": 60_000},
                {"body_base64": "AP8=", "priority": 9},
                {"body": "a buoy", "ttl_ms": 3_600_000},
            ]
        },
        201,
        {"messages": [{"message_id": number, "timestamp": _AT} for number in (2, 3, 4)]},
    ),
    Example("GET /v1/queues/orders/messages?after=0&limit=1", response={"messages": [_ORDER]}),
    Example("GET /v1/queues/orders/messages?key=order%207", response={"messages": [_ORDER]}),
    Example("GET /v1/queues/orders/messages/1", response=_ORDER | {"webhook_id": WEBHOOK_ID}),
    Example(
        "GET /v1/queues/orders/messages/2/why",
        response={
            "message_id": 2,
            "state": "delayed",
            "reasons": [{"code": "delayed", "until": "2023-11-14T22:14:20.000Z"}],
        },
    ),
    Example("PATCH /v1/queues/orders/messages/2", {"at": "2030-01-31T08:00:00+01:00", "priority": 5}, 204),
    Example("DELETE /v1/queues/orders/messages/2", None, 204),
    Example(
        "POST /v1/queues/orders/receive",
        {"max": 3, "lease_ms": 60_000, "consumer": "worker 1"},
        response={
            "messages": [
                {
                    "message_id": 3,
                    "receipt": _R3,
                    "attributes": {},
                    "body_base64": "AP8=",
                    "attempt": 1,
                    "timestamp": _AT,
                    "priority": 9,
                    "first_delivered": _AT,
                },
                {
                    "message_id": 1,
                    "receipt": _R1,
                    "attributes": {"colour": "red"},
                    "body": "one sloop",
                    "attempt": 1,
                    "timestamp": _AT,
                    "key": "order 7",
                    "first_delivered": _AT,
                },
                {
                    "message_id": 4,
                    "receipt": _R4,
                    "attributes": {},
                    "body": "a buoy",
                    "attempt": 1,
                    "timestamp": _AT,
                    "expires": "2023-11-14T23:13:20.000Z",
                    "first_delivered": _AT,
                },
            ],
            "lease_remaining_ms": 60_000,
        },
        key="9c41",
    ),
    Example(
        "POST /v1/queues/orders/receive",
        {"filter": {"colour": ["blue", {"prefix": "dark "}]}, "wait_ms": 0},
        response={"messages": []},
    ),
    Example(
        "GET /v1/queues/orders/messages/1/history",
        response={
            "message_id": 1,
            "timestamp": _AT,
            "here": True,
            "events": [{"timestamp": _AT, "event": "leased", "consumer": "worker 1"}],
            "forgotten": 0,
            "webhook_id": WEBHOOK_ID,
        },
    ),
    Example(
        "POST /v1/queues/orders/extend",
        {"receipts": [_R1], "lease_ms": 120_000, "notes": {_R1: "half way"}},
        response={"results": [{"receipt": _R1, "status": "extended"}]},
    ),
    Example(
        "GET /v1/queues/orders/await?key=order%207",
        response={"message_id": 1, "state": "leased", "note": "half way"},
    ),
    Example(
        "POST /v1/queues/orders/nack",
        {"receipts": [_R3], "delay_ms": 5_000, "reason": "the yard is closed"},
        response={"results": [{"receipt": _R3, "status": "nacked"}]},
    ),
    Example(
        "POST /v1/queues/orders/ack",
        {"receipts": [_R4], "notes": {_R4: "it floats"}},
        response={"results": [{"receipt": _R4, "status": "acked"}]},
    ),
    Example(
        "GET /v1/queues/orders/await?message_id=4&wait_ms=20000",
        response={
            "message_id": 4,
            "state": "gone",
            "note": "it floats",
            "fate": {"event": "acked", "timestamp": _AT},
        },
    ),
    Example(
        "POST /v1/transactions",
        {
            "acks": [{"queue": "orders", "receipts": [_R1]}],
            "sends": [{"queue": "mails", "messages": [{"body": "your sloop is on its way"}]}],
        },
        response={
            "acked": 1,
            "nacked": 0,
            "extended": 0,
            "sends": [{"queue": "mails", "messages": [{"message_id": 1, "timestamp": _AT}]}],
        },
        key="e5d2",
    ),
    Example(
        "POST /v1/transactions",
        {"nacks": [{"queue": "orders", "receipts": [_R4]}]},
        409,
        {
            "type": "urn:trimaran:stale-receipt",
            "title": "A receipt is stale, so the request had no effect",
            "status": 409,
            "detail": "$.nacks[0].receipts[0]: the receipt no longer holds the message.",
            "remedy": "Remove that receipt, and receive the message again.",
            "field": "$.nacks[0].receipts[0]",
            "stale": ["$.nacks[0].receipts[0]"],
        },
    ),
    Example("POST /v1/queues/orders/pause"),
    Example("POST /v1/queues/orders/resume"),
    Example("POST /v1/queues/orders/retry-now", response={"retried": 1}),
    Example("POST /v1/queues/orders/retry-matching", {"state": "retrying", "task": "shop.charge_card"}),
    Example("POST /v1/queues/orders/delete-matching", {"task": "shop.charge_card", "dry_run": True}),
    Example("POST /v1/queues/orders/purge", response={"purged": 1}),
    Example("DELETE /v1/queues/orders", None, 204),
    # --- dead letters -------------------------------------------------------------------------------------------------
    Example("PUT /v1/queues/trips", {"attempts_max": 1, "dead_letter_queue": "dead"}, 201),
    Example("POST /v1/queues/trips/messages", {"body": "to Fiji"}, 201),
    Example("POST /v1/queues/trips/receive", {"consumer": "worker 2"}),
    Example("GET /v1/live-consumers?queue=trips"),
    Example("POST /v1/queues/trips/messages/1/release", {"last_delivered": _AT}, 204),
    Example("POST /v1/queues/trips/receive", {"consumer": "worker 1"}, key="e2b8"),
    Example("POST /v1/queues/trips/nack", {"receipts": [_TRIP], "reason": "no wind"}),
    Example(
        "GET /v1/queues/dead/dead-letters?group_by=reason",
        response={
            "groups": [
                {
                    "reason": "no wind",
                    "queue": "trips",
                    "count": 1,
                    "first_id": 1,
                    "last_id": 1,
                    "first_given_up": _AT,
                    "last_given_up": _AT,
                }
            ],
            "complete": True,
            "after": 1,
        },
    ),
    Example(
        "POST /v1/queues/dead/redrive",
        {"filter": _NO_WIND, "dry_run": True},
        response={
            "dry_run": True,
            "looked": 1,
            "held": 0,
            "destinations": {"trips": 1},
            "complete": True,
            "after": 1,
        },
    ),
    Example(
        "POST /v1/queues/dead/redrive",
        {"filter": _NO_WIND, "rate": {"messages": 100}},
        201,
        {
            "task": 1,
            "queue": "dead",
            "state": "running",
            "messages": 1,
            "looked": 0,
            "moved": 0,
            "held": 0,
            "started": _AT,
            "to": None,
            "filter": _NO_WIND,
            "destinations": {},
            "rate": {"messages": 100, "per_ms": 1000, "burst": 0},
        },
    ),
    Example("DELETE /v1/queues/dead/redrive/1"),
    Example("GET /v1/queues/dead/redrive/1"),
    Example("POST /v1/queues/dead/redrive/1/undo", {}, 201),
    Example("GET /v1/queues/dead/redrive"),
    Example("POST /v1/queues/dead/messages/1/retry", response={"queue": "trips", "message_id": 2}),
    # --- schedules ----------------------------------------------------------------------------------------------------
    Example("PUT /v1/schedules/digest", _DIGEST, 201, {"schedule": "digest", "changed": True, "next": _MORNINGS}),
    Example(
        "GET /v1/schedules/digest",
        response={
            "schedule": "digest",
            **_DIGEST,
            "message": {"body": "what is new", "attributes": {"to": "crew"}, "ttl_ms": 3_600_000},
            "overlap": "allow",
            "paused": False,
            "created": _AT,
            "next": _MORNINGS,
            "sent": 0,
            "skipped": 0,
        },
    ),
    Example("GET /v1/schedules?limit=10"),
    Example("PATCH /v1/schedules/digest", {"paused": True}, 204),
    Example(
        "PUT /v1/schedules/leap",
        {"cron": "0 0 30 2 *", "queue": "mails", "message": {"body": "never"}},
        400,
        {
            "type": "urn:trimaran:invalid-request",
            "title": "The request is not valid",
            "status": 400,
            "detail": "$.cron: character 5: this never fires: no month has such a day",
            "field": "$.cron",
            "remedy": "See docs/use/schedules.md for the syntax.",
        },
    ),
    Example("DELETE /v1/schedules/digest", None, 204),
    # --- topics -------------------------------------------------------------------------------------------------------
    Example("PUT /v1/topics/shop", {}, 201, {"topic": "shop", "fifo": False, "changed": True}),
    Example(
        "PUT /v1/topics/shop/subscriptions/mails",
        {"queue": "mails", "pattern": "orders.*", "filter": {"total": [{"numeric": [">=", 100]}]}},
        201,
    ),
    Example("GET /v1/topics"),
    Example("GET /v1/topics/shop"),
    Example("GET /v1/topics/shop/subscriptions"),
    Example("GET /v1/topics/shop/subscriptions/mails"),
    Example(
        "POST /v1/topics/shop/messages?dry_run=true",
        {"routing_key": "orders.paid", "body": "one sloop", "attributes": {"total": 20}},
    ),
    Example(
        "POST /v1/topics/shop/messages",
        {"routing_key": "orders.paid", "body": "one frigate", "attributes": {"total": 900}},
        201,
    ),
    Example("GET /v1/topics/shop/messages/1"),
    Example(
        "PUT /v1/topics/shop/subscriptions/odd",
        {"queue": "mails", "filter": {"total": [{"numeric": ["about", 100]}]}},
        400,
    ),
    Example("DELETE /v1/topics/shop/subscriptions/mails", status=204),
    Example("DELETE /v1/topics/shop", status=204),
    # --- producers and consumers --------------------------------------------------------------------------------------
    Example("PUT /v1/producers/shop", {"name": "The shop", "type": "web"}, 201, {"id": "shop", "changed": True}),
    Example("PUT /v1/consumers/worker%201", {"name": "Worker 1", "type": "mailer"}, 201),
    Example("POST /v1/queues/mails/messages", {"body": "thanks", "producer": "shop"}, 201),
    Example(
        "GET /v1/producers/shop",
        response={"id": "shop", "name": "The shop", "type": "web", "registered": _AT, "seen": _AT},
    ),
    Example("GET /v1/producers?limit=10"),
    Example("GET /v1/consumers?limit=10"),
    Example("GET /v1/consumers/worker%201"),
    Example("DELETE /v1/consumers/worker%201", None, 204),
    Example("DELETE /v1/producers/shop", None, 204),
    # --- workflows ----------------------------------------------------------------------------------------------------
    Example("PUT /v1/queues/images", {}, 201),
    Example(
        "POST /v1/queues/images/workflows/w7",
        {"nodes": [{"chain": 2}, {"message": {"body": "download"}}, {"message": {"body": "resize"}}]},
        response={"uploaded": 3, "nodes": 3},
    ),
    Example("POST /v1/queues/images/receive", {}, key="a1"),
    Example("POST /v1/queues/images/complete", {"receipt": "152ced1f87fe97ce51", "result": "sloop.png"}, 204),
    Example("POST /v1/queues/images/receive", {}, key="a2"),
    Example("GET /v1/queues/images/messages/2/input", response={"items": [{"result": "sloop.png"}]}),
    Example("POST /v1/queues/images/complete", {"receipt": "142824652cd5494c52", "result": "small.png"}, 204),
    Example("GET /v1/queues/images/workflows?status=succeeded"),
    Example("GET /v1/queues/images/workflows/w7?wait_ms=1000"),
    Example("GET /v1/queues/images/workflows/w7/steps"),
    Example("GET /v1/queues/images/workflows/w7/result", response={"items": [{"result": "small.png"}]}),
    Example("POST /v1/queues/images/workflows/w7/cancel", status=204),
    # --- push targets -------------------------------------------------------------------------------------------------
    Example("PUT /v1/queues/hooks", {}, 201),
    Example(
        "PUT /v1/queues/hooks/push",
        {"url": PUSH_URL, "concurrency": 20, "headers": {"X-Team": "shop"}},
        201,
        _TARGET | {"secret": PUSH_SECRET},
    ),
    Example("GET /v1/queues/hooks/push", response=_TARGET),
    Example("GET /v1/push-targets?limit=10", response={"push_targets": [_TARGET]}),
    Example(
        "POST /v1/queues/hooks/push/test",
        {"body": "ahoy"},
        response={"delivered": True, "status": 204, "reason": "HTTP 204 No Content", "duration_ms": 12, "node": "n1"},
    ),
    Example("POST /v1/queues/hooks/push/resume", response=_TARGET),
    Example("POST /v1/queues/hooks/push/rotate-secret", {"overlap_ms": 3_600_000}),
    Example("DELETE /v1/queues/hooks/push", status=204),
    # --- checks -------------------------------------------------------------------------------------------------------
    Example("POST /v1/queues/hooks/check", {"lease_ms": 60_000}, 204),
    Example("POST /v1/queues/hooks/loss/check", {"retention_ms": 3_600_000}),
    Example("POST /v1/queues/hooks/push/check", {"url": PUSH_URL}, response={"differences": ["url"]}),
    Example("POST /v1/topics/news/check", {"fifo": True}, 204),
    Example("POST /v1/topics/news/subscriptions/all/check", {"queue": "hooks"}, 204),
    Example("POST /v1/schedules/daily/check", {"queue": "hooks", "cron": "0 9 * * *", "message": {"body": "go"}}),
    Example("POST /v1/quotas/shop-*/check", {"queues": 50}, 204),
    # --- owners -------------------------------------------------------------------------------------------------------
    Example("PUT /v1/owners/queue:hooks", _FILE, 204),
    Example(
        "GET /v1/owners",
        response={"owners": [{"resource": "queue:hooks", **_FILE, "by_program": False, "program_settings": []}]},
    ),
    # --- the simple API -----------------------------------------------------------------------------------------------
    Example("POST /send_message", {"message": "Hello, world!"}, 201, {"message_id": 1, "timestamp": _AT}),
    Example(
        "GET /messages?after=0&limit=10",
        response={"messages": [{"message_id": 1, "content": "Hello, world!", "timestamp": _AT}]},
    ),
    Example(
        "GET /receive_message",
        response={
            "message_id": 1,
            "content": "Hello, world!",
            "timestamp": _AT,
            "receipt": "160b0ab4d5866c7ff1",
            "lease_remaining_ms": 30_000,
        },
        key="51d0",
    ),
    Example(
        "POST /ack_message",
        {"receipt": "160b0ab4d5866c7ff1"},
        response={"receipt": "160b0ab4d5866c7ff1", "status": "acked"},
    ),
)
