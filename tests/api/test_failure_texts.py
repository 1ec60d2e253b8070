"""The text of a failure is for keys that may read the message, and for its sender."""

import pytest

from tests.api.keys import basic, keyed_gateway, make_key
from trimaran.api.native.messages.failures import HIDDEN, failure_type

ROLES = {"ADMIN": "admin", "SENDER": "producer", "OTHER": "producer", "MONITOR": "monitor", "VIEWER": "viewer"}


@pytest.mark.parametrize("settings", [{}, {"dead_letter_queue": "dead"}])
async def test_failure_text_is_shown_only_to_readers_and_the_sender(settings):
    async with keyed_gateway() as node:

        async def call(name, method, path, document=None):
            headers = {"Authorization": basic(name.ljust(20, "0"), "secret")}
            async with node.http.request(method, f"/v1/queues/{path}", json=document, headers=headers) as response:
                assert response.status < 300 or method == "GET", await response.text()
                return await response.json(content_type=None)

        for name, role in ROLES.items():
            make_key(node, name.ljust(20, "0"), "secret", role)
        await call("ADMIN", "PUT", "dead", {})
        await call("ADMIN", "PUT", "jobs", settings)
        await call("SENDER", "POST", "jobs/messages", {"messages": [{"body": "4111"}]})
        (message,) = (await call("ADMIN", "POST", "jobs/receive", {}))["messages"]
        nack = {"receipts": [message["receipt"]], "reason": "ValueError: card of Ann", "give_up": True}
        await call("ADMIN", "POST", "jobs/nack", nack)
        last = "dead/messages/1/history" if settings else "jobs/messages/1/why"
        for path in ("jobs/await?message_id=1", "jobs/messages/1/history", last):
            shown = {name: str(await call(name, "GET", path)) for name in ROLES}
            assert all("ValueError" in text for text in shown.values()), path
            assert [name for name in ROLES if "Ann" in shown[name]] == ["ADMIN", "SENDER", "VIEWER"], path
        several = {name: str(await call(name, "POST", "jobs/await", {"message_ids": [9, 1]})) for name in ROLES}
        assert [name for name in ROLES if "Ann" in several[name]] == ["ADMIN", "SENDER", "VIEWER"]
        assert "Ann" not in str(await call("MONITOR", "GET", "jobs/messages/1/why"))


@pytest.mark.parametrize(
    ("reason", "shown"),
    [
        ("shop.CardDeclined: Ann", "shop.CardDeclined"),
        ("Traceback (most recent call last):\n  pay(ann)\nKeyError: 'ann'", "KeyError"),
        ("Error: Ann", "Error"),
        ("HTTP 503 for Ann", "HTTP 503"),
        ("the lease ended", "the lease ended"),
        ("the card of Ann is blocked", HIDDEN),
        ("Ann: no funds", HIDDEN),
    ],
)
def test_failure_type_quotes_no_data(reason, shown):
    assert failure_type(reason) == shown
