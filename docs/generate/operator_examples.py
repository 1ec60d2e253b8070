"""Examples for routes whose real responses vary or need several nodes. A test validates them against their schemas."""

from trimaran.api.openapi.examples import Example

_AT = "2023-11-14T22:13:20.000Z"
_KEY_ID = "TRIEXAMPLEEXAMPLE234"
_GRANT = {"roles": ["producer"], "queues": ["orders*"]}
_NEW_KEY = {**_GRANT, "note": "shop"}
_KEY = {"id": _KEY_ID, **_NEW_KEY, "grants": [_GRANT], "trusts": [], "created": _AT, "last_used": None, "revision": 0}
_QUOTA = {"pattern": "shop-*", "limits": {"queues": 50}}
_USED = {"queues": 3, "topics": 0, "schedules": 1, "parties": 0}
_CLUSTER = {
    "node": "n1",
    "nodes": [{"name": f"n{n}", "address": f"10.0.0.{n}:7800", "reachable": True, "role": "voter"} for n in (1, 2, 3)],
    "shards": [{"shard": 0, "leader": "n1", "term": 2, "commit_index": 812, "applied_index": 812}],
    "level": 9,
}
_DIGEST = {"shard": 0, "applied_index": 812, "digest": "5f1c9a7e03b2d846", "records": 57}
_CHANGE = {
    "timestamp": _AT,
    "key": _KEY_ID,
    "address": "10.0.0.9",
    "what": "delete queue",
    "on": "orders",
    "status": 204,
    "refusal": "",
    "times": 1,
    "node": "n1",
    "key_note": "deployments",
    "details": [],
    "holder": "",
    "outcome": "done",
}
_EDITED_KEY = {**_KEY, "revision": 1, "warnings": []}
_TEMPORARY_KEY = {
    "id": "TRSEXAMPLE",
    "secret": "example-secret",
    "holder": "k8s:system:serviceaccount:shop:billing",
    "expires": "2030-01-31T09:00:00.000Z",
    "lifetime_ms": 3_600_000,
}
_BACKUP = {"last_backup": "2030-01-31T08:00:00.000Z", "every_ms": 900_000, "restored_to": None, "paused": False}
_ADDRESS = {"address": "10.0.0.4:7800"}
_NEW_ADDRESS = {"address": "10.0.0.5:7800"}
_LOAD = {"queues": 2, "topics": 1, "schedules": 0, "stored_bytes": 5_242_880, "messages_per_s": 3900.0}
_SPLIT = {"kind": "split", "shard": 1, "target": 2, "patterns": ["shop-*"], "nodes": ["n4", "n5", "n6"], "leaving": ""}
_IDLE: dict[str, object] = {"version": 4, "current": None, "planned": [], "failure": None}
_SPLITTING = {**_IDLE, "version": 6, "current": {"number": 2, "task": _SPLIT, "phase": "copying", "percent": 40}}
_REPLICA = {"node": "n1", "role": "leader", "problem": None, "store_bytes": 209_715_200, "core_percent": 31.0}
_SHARDS = [
    {
        "shard": 0,
        "patterns": [],
        "leader": "n1",
        "replicas": [{**_REPLICA, "address": "10.0.0.1:7800", "core_percent": 0.5}],
        "load": dict.fromkeys(_LOAD, 0),
    },
    {
        "shard": 1,
        "patterns": ["*"],
        "leader": "n1",
        "replicas": [{**_REPLICA, "address": "10.0.0.1:7801"}],
        "load": _LOAD,
    },
]
_FAMILY = {"shard": 1, "names": ["shop-dead", "shop-events", "shop-orders"], "load": _LOAD}
_PLAN = {"version": 4, "steps": [{"task": _SPLIT, "load": _LOAD, "copied_bytes": 209_715_200}], "drained": []}

OPERATOR_EXAMPLES = (
    Example("PUT /v1/quotas/shop-*", {"queues": 50}, 201, _QUOTA),
    Example("GET /v1/quotas", response={"quotas": [{**_QUOTA, "used": _USED}]}),
    Example("DELETE /v1/quotas/shop-*", status=204),
    Example("GET /v1/audit?limit=1", response={"changes": [_CHANGE], "silent": []}),
    Example("GET /v1/cluster", response=_CLUSTER),
    Example("POST /v1/cluster/scrub", None, 202, {"asked_ms": 1_700_000_000_000}),
    Example("GET /v1/cluster/digest", response={"node": "n1", "shards": [_DIGEST]}),
    Example("PUT /v1/cluster/members/n4", _ADDRESS, response={"name": "n4", **_ADDRESS}),
    Example("PATCH /v1/cluster/members/n4", _NEW_ADDRESS, response={"name": "n4", **_NEW_ADDRESS}),
    Example("DELETE /v1/cluster/members/n4", response={"name": "n4"}),
    Example("PUT /v1/cluster/level", {"level": 9}, response={"level": 9}),
    Example("POST /v1/cluster/resync", {"source": "n1"}, 202, {"source": "n1", "nodes": ["n2", "n3"]}),
    Example("GET /v1/cluster/backup", response=_BACKUP),
    Example("DELETE /v1/cluster/backup", status=204),
    Example("POST /v1/cluster/resume", status=204),
    Example(
        "GET /v1/shards?sample_ms=1000", response={"enabled": True, "shards": _SHARDS, "drained": [], "change": _IDLE}
    ),
    Example("GET /v1/shards/families?sample_ms=1000", response={"families": [_FAMILY]}),
    Example("POST /v1/shards/plan", {"kind": "split", "patterns": ["shop-*"]}, response={**_PLAN, "notes": []}),
    Example(
        "PUT /v1/shards/change",
        {"version": 4, "tasks": [_SPLIT]},
        response={**_IDLE, "version": 5, "planned": [_SPLIT]},
    ),
    Example("GET /v1/shards/change", response=_SPLITTING),
    Example(
        "DELETE /v1/shards/change", response={**_IDLE, "version": 8, "failure": "An operator cancelled the change."}
    ),
    Example("POST /v1/keys", _NEW_KEY, 201, {**_KEY, "secret": "example-secret"}),
    Example("GET /v1/keys", response={"keys": [_KEY], "silent": []}),
    Example(f"GET /v1/keys/{_KEY_ID}", response=_KEY),
    Example(f"PATCH /v1/keys/{_KEY_ID}", {"grants": [_GRANT], "revision": 0}, response=_EDITED_KEY),
    Example(f"DELETE /v1/keys/{_KEY_ID}", status=204),
    Example("POST /v1/temporary-keys", {"key": _KEY_ID, "token": "example-token"}, 201, _TEMPORARY_KEY),
    Example(
        "POST /v1/cluster/signing-key",
        {"drop_old": False},
        response={"certificate_path": "/SimpleNotificationService-5f0c9a1e7b3d48c2a6e1d07f94b8c352.pem"},
    ),
    Example("GET /healthz", response={"status": "alive"}),
    Example("GET /readyz", response={"status": "ready"}),
)
