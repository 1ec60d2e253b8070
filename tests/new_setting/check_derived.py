"""What follows from the field in `stand_in`. `test_new_setting` runs this file in a process that has that field."""

import msgspec
import pytest

from docs.generate import client_settings, queue_settings
from tests.api.validated_requests import ask
from tests.console.visitor import Visitor
from tests.definitions.conftest import operator
from tests.storage.harness import at_level
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.operations.command import level_of
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings

__all__ = ["operator"]
JOBS, FORM = "/v1/queues/jobs", "/queues/jobs/settings"


async def stored(operator):
    return (await operator.http("GET", "queues/jobs"))["settings"]["stand_in_ms"]


async def test_setting_is_refused_and_hidden_below_its_level(operator):
    node = operator.node
    node.client.store = at_level(MemoryStore(), LEVEL_MAX - 1)
    await operator.apply('[queues.jobs]\nlease = "1m"')
    await operator.http("PATCH", "queues/jobs", {"stand_in_ms": 0})
    assert b"stand_in" not in msgspec.msgpack.encode(node.client.asked), "the previous release would not decode it"

    refused = await ask(node, "POST", f"{JOBS}/check", {"stand_in_ms": 5000})
    assert (refused.status, refused["type"]) == (409, "urn:trimaran:upgrade-not-finished")
    used = QueueSettings(stand_in_ms=5000)
    assert level_of(PutQueue("q", used)) == level_of(PutQueue("q", QueueSettings(), instead_of=used)) == LEVEL_MAX

    queues = [await operator.http(method, "queues/jobs", {}) for method in ("PUT", "PATCH", "GET")]
    queues += (await operator.http("GET", "queues"))["queues"]
    assert [each["settings"].keys() ^ set(used.__struct_fields__) for each in queues] == [{"stand_in_ms"}] * 4
    assert "stand-in does. Available when the upgrade is finished." in (await Visitor(node).get(FORM)).text


async def test_setting_is_set_by_the_api_the_command_and_a_definitions_file(operator):
    await operator.http("PUT", "queues/jobs", {})
    assert await stored(operator) == 0
    await operator.http("PATCH", "queues/jobs", {"stand_in_ms": 1000})
    assert await stored(operator) == 1000
    await operator.run("queues", "set", "jobs", "stand_in=2s")
    assert 'stand_in = "2s"' in await operator.export()
    await operator.apply('[queues.jobs]\nstand_in = "3s"')
    assert await stored(operator) == 3000


@pytest.mark.parametrize("value", [999, 60_001])
async def test_setting_has_its_range(operator, value):
    async with operator.node.http.put(JOBS, json={"stand_in_ms": value}) as response:
        assert (response.status, (await response.json(content_type=None))["field"]) == (400, "$.stand_in_ms")
    assert not PutQueue("q", QueueSettings(stand_in_ms=value)).is_valid


async def test_setting_is_in_the_form(operator):
    await operator.http("PUT", "queues/jobs", {})
    visitor = Visitor(operator.node)
    page = await visitor.get(FORM)
    assert "Stand-in time stand_in_ms What the stand-in does. Size limits" in page.text
    form = page.form(do="review")
    assert "from 1 s to 1 min is allowed" in (await visitor.send(FORM, form | {"stand_in_ms": "2 min"})).text
    review = await visitor.send(FORM, form | {"stand_in_ms": "4 s"})
    await visitor.send(FORM, review.form(do="save"))
    assert await stored(operator) == 4000


async def test_setting_is_in_the_schema_the_reference_and_the_client(operator):
    schemas = (await ask(operator.node, "GET", "/openapi.json"))["components"]["schemas"]
    schema = schemas["Settings"]["properties"]["stand_in_ms"]
    assert (schema["maximum"], schema["description"]) == (60_000, "What the stand-in does.")
    row = "| `stand_in_ms` | `0` | 0, or 1 second to 1 minute | What the stand-in does. |"
    assert row in "\n".join(queue_settings.blocks())
    client = {}
    exec(client_settings.render(), client)
    assert "stand_in" in client["Settings"].__annotations__
    assert client["encode_settings"]({"stand_in": 1.5}) == {"stand_in_ms": 1500}
