"""Access keys, and Idempotency-Keys that were used with and without one."""

from tests.releases.data.session import bodies

QUEUES = ("once", "once-received")


def _requests(owner):
    """Requests by their Idempotency-Keys."""
    transaction = {"sends": [{"queue": "once", "messages": [{"body": f"{owner} transaction"}]}]}
    return {
        f"{owner}-send": ("POST /v1/queues/once/messages", {"body": f"{owner} send"}),
        f"{owner}-transaction": ("POST /v1/transactions", transaction),
        f"{owner}-receive": ("POST /v1/queues/once-received/receive", {"lease_ms": 3_600_000}),
    }


async def _responses(api, owner):
    return {key: await api(line, body, idempotency_key=key) for key, (line, body) in _requests(owner).items()}


async def store(api):
    """From here on `api` uses the admin's key. Returns the keys and the responses that clients keep."""
    for queue in QUEUES:
        await api(f"PUT /v1/queues/{queue}", {})
    await api.send("once-received", "one", "two", "three")
    await _responses(api, "anonymous")
    kept = {}
    api.use_key(await api("POST /v1/keys", {"roles": ["admin"], "note": "operator"}))
    kept["producer"] = await api("POST /v1/keys", {"roles": ["producer"], "queues": ["once*"], "note": "kasse №1"})
    kept["revoked"] = await api("POST /v1/keys", {"roles": ["admin"]})
    await api(f"DELETE /v1/keys/{kept['revoked']['id']}")
    return kept | {"admin": await _responses(api, "admin")}


def paths():
    yield "/v1/keys"


async def resume(api, kept):
    """The anonymous requests cannot be repeated, because a cluster with keys never opens again."""
    assert _identities(await _responses(api, "admin")) == _identities(kept["admin"])
    for key, queue, status in (("producer", "once", 201), ("producer", "backlog", 403), ("revoked", "once", 401)):
        line = f"POST /v1/queues/{queue}/messages"
        assert (await api.request(line, {"body": "new"}, key=kept[key]))[0] == status, (key, queue)
    await api(f"DELETE /v1/keys/{kept['producer']['id']}")
    assert (await api.attempt(f"DELETE /v1/keys/{api.key['id']}"))[0] == 409, "the last admin key"
    sent = [f"{owner} {kind}" for owner in ("anonymous", "admin") for kind in ("send", "transaction")]
    assert bodies(await api.messages("once")) == [*sent, "new"]
    assert bodies(await api.receive("once-received")) == ["three"]


def _identities(value):
    """The message ids and receipts in a response. A later release may add other fields."""
    if isinstance(value, dict):
        own = [value[name] for name in ("message_id", "receipt") if name in value]
        return own + [found for _, member in sorted(value.items()) for found in _identities(member)]
    return [found for item in value for found in _identities(item)] if isinstance(value, list) else []
