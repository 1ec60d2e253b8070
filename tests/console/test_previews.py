"""A confirmed change does exactly what its preview showed, whatever happened in between."""

from typing import Any

import pytest

from tests.api.validated_requests import ask, receipts, send
from tests.console.visitor import Page, Visitor, visited
from trimaran.api.console.display.setting_fields import MEANINGS
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings

pytestmark = pytest.mark.slow

JOBS, SETTINGS = "/v1/queues/jobs", "/queues/jobs/settings"


async def review(visitor: Visitor, **typed: str) -> Page:
    return await visitor.send(SETTINGS, (await visitor.get(SETTINGS)).form(do="review") | typed)


async def settings(visitor: Visitor) -> Any:
    return (await ask(visitor.node, "GET", JOBS))["settings"]


async def test_settings_are_saved_after_review_and_can_be_undone() -> None:
    async with visited() as visitor:
        await ask(visitor.node, "PUT", JOBS, {"backoff": {}, "tags": {"é": "\u202e"}, "dead_letters_from": []})
        before = await settings(visitor)
        form = (await visitor.get(SETTINGS)).form(do="review")
        assert {name.split(".")[1] for name in form if name.startswith("was.")} == {*QueueSettings.__struct_fields__}
        assert "No changes" in (await review(visitor, lease_ms="30000")).text
        cleared = {"backoff.kind": "none", "tags": "", "dead_letters_from": ""}
        page = await review(visitor, lease_ms="120 s", dead_letter_queue="7", fair="true", **cleared)
        description = MEANINGS["lease_ms"]
        assert f"lease_ms 30 s 2 min {description}" in page.text
        assert await settings(visitor) == before
        again = await visitor.send(SETTINGS, page.form(do="save") | {"do": "edit"})
        assert again.form(do="review")["lease_ms"] == "2 min"
        for _ in range(2):
            saved = await visitor.send(SETTINGS, page.form(do="save"))
            assert "Settings saved" in saved.text
        changed = {"lease_ms": 120_000, "dead_letter_queue": "7", "fair": True}
        assert await settings(visitor) == before | changed | {"backoff": None, "tags": {}, "dead_letters_from": None}
        await visitor.send(SETTINGS, saved.form(do="save"))
        assert await settings(visitor) == before


async def test_settings_changed_during_review_are_not_overwritten() -> None:
    async with visited() as visitor:
        form = (await visitor.get(SETTINGS)).form(do="review")
        await ask(visitor.node, "PATCH", JOBS, {"attempts_max": 9})
        page = await visitor.send(SETTINGS, form | {"lease_ms": "5 s"})
        assert "attempts_max" not in page.text
        await ask(visitor.node, "PATCH", JOBS, {"lease_ms": 7000})
        refused = await visitor.send(SETTINGS, page.form(do="save"))
        assert (refused.status, "current value: 7 s" in refused.text) == (409, True)
        assert (await settings(visitor))["lease_ms"] == 7000


@pytest.mark.parametrize(
    ("theirs", "status", "lease_ms"), [({"lease_ms": 7000}, 409, 7000), ({"attempts_max": 9}, 200, 5000)]
)
async def test_settings_changed_during_save_are_not_overwritten(
    theirs: dict[str, Any], status: int, lease_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with visited() as visitor:
        page, client = await review(visitor, lease_ms="5 s"), visitor.node.client
        submit = client.submit

        async def overtaken(operation: Any, *more: Any, **named: Any) -> Any:
            if isinstance(operation, Keyed) and isinstance(operation.inner, PutQueue):
                client._apply(PutQueue("jobs", QueueSettings(**theirs)))
            return await submit(operation, *more, **named)

        monkeypatch.setattr(client, "submit", overtaken)
        page = await visitor.send(SETTINGS, page.form(do="save"))
        assert page.status == status
        assert (theirs | {"lease_ms": lease_ms}).items() <= (await settings(visitor)).items()
        assert page.form(**{"was.lease_ms": f"{lease_ms // 1000} s"})


@pytest.mark.parametrize("typed", [{"lease_ms": "soon"}, {"lease_ms": "9 d"}, {"attempts_max": "many"}, {"tags": "{"}])
async def test_invalid_setting_is_named_and_the_input_is_kept(typed: dict[str, str]) -> None:
    async with visited() as visitor:
        page = await review(visitor, **typed, delay_ms="1 s")
        assert page.status == 400
        assert page.invalid == list(typed)
        assert page.form(**typed)["delay_ms"] == "1 s"


@pytest.mark.parametrize("do", ["purge", "delete"])
async def test_purge_and_delete_spare_newer_messages_unless_confirmed(do: str) -> None:
    async with visited() as visitor:
        form = (await visitor.get(path := f"/queues/jobs/{do}")).form(do=do) | {"name": "jobs"}
        await send(visitor.node, "jobs", "unseen")
        assert (await visitor.send(path, form)).status == 409
        assert (await ask(visitor.node, "GET", JOBS))["ready"] == 1
        assert f"Queue {do}d" in (await visitor.send(path, form | {"newer": "yes"})).text


async def test_redrive_skips_dead_letters_that_arrived_after_the_preview() -> None:
    async with visited() as visitor:
        node = visitor.node
        await ask(node, "PUT", "/v1/queues/dead", {})
        await ask(node, "PUT", JOBS, {"attempts_max": 1, "dead_letter_queue": "dead"})
        await send(node, "jobs", "seen", "unseen")
        await ask(node, "POST", f"{JOBS}/nack", {"receipts": await receipts(node, "jobs", 1)})
        page = await visitor.get("/dead-letters/dead")
        await ask(node, "POST", f"{JOBS}/nack", {"receipts": await receipts(node, "jobs", 1)})
        await visitor.send("/dead-letters/dead", page.form(do="start"))
        node.client.lead()
        assert [each["body"] for each in (await ask(node, "GET", f"{JOBS}/messages"))["messages"]] == ["seen"]
