"""Topics, subscriptions, schedules, and registered producers and consumers."""

from datetime import UTC, datetime

from tests.releases.data.session import bodies

QUEUES = ("everything", "returns", "expensive", "reminders")
SUBSCRIPTIONS = {
    "everything": {},
    "returns": {"pattern": "returns.*", "filter": {"country": ["NO"]}},
    "expensive": {"filter": {"price": [{"numeric": [">=", 1000]}]}, "filter_on": "body"},
}
MESSAGES = [
    {"routing_key": "returns.boats", "attributes": {"country": "NO"}, "body": '{"price": 20}'},
    {"routing_key": "sales.boats", "attributes": {"country": "NO"}, "body": '{"price": 9000}'},
]


async def store(api):
    await api("PUT /v1/producers/shop", {"name": "Web shop", "type": "web"})
    await api("PUT /v1/consumers/packer", {"name": "Packing station"})
    for queue in (*QUEUES, "ticks"):
        await api(f"PUT /v1/queues/{queue}", {})
    await api("PUT /v1/topics/trade", {})
    for queue, conditions in SUBSCRIPTIONS.items():
        await api(f"PUT /v1/topics/trade/subscriptions/{queue}", {"queue": queue} | conditions)
    await api("POST /v1/topics/trade/messages", {"messages": MESSAGES})
    month = (datetime.now(UTC).month + 5) % 12 + 1  # half a year away, so that it does not fire during the test
    yearly = {"cron": f"0 7 1 {month} *", "time_zone": "Europe/Oslo", "message": {"body": "renew", "priority": 3}}
    await api("PUT /v1/schedules/yearly", yearly | {"queue": "reminders"})
    await api("PUT /v1/schedules/paused", yearly | {"topic": "trade", "paused": True})
    await api("PUT /v1/schedules/ticks", {"every_ms": 1000, "queue": "ticks", "message": {"body": "tick"}})


def paths():
    yield from ("/v1/producers", "/v1/consumers", "/v1/schedules/yearly", "/v1/schedules/paused")
    yield from (f"/v1/topics/trade{rest}" for rest in ("", "/subscriptions", "/messages/1"))


async def check_and_stop_the_running_schedule(api):
    ticks = (await api("GET /v1/queues/ticks"))["ready"]
    await api.until("GET /v1/queues/ticks", lambda queue: queue["ready"] > ticks)
    await api("DELETE /v1/schedules/ticks")
    occurrences = [message["occurrence"] for message in await api.messages("ticks")]
    assert len({*occurrences}) == len(occurrences)


async def resume(api):
    await api("POST /v1/topics/trade/messages", {"messages": MESSAGES})
    cheap, expensive = bodies(MESSAGES)
    received = {queue: bodies(await api.receive(queue)) for queue in SUBSCRIPTIONS}
    assert received == {"everything": [cheap, expensive] * 2, "returns": [cheap] * 2, "expensive": [expensive] * 2}
