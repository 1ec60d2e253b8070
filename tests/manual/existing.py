"""Runs a sample against queues and topics that another team has configured, and that hold its messages."""

from collections.abc import Callable

from trimaran import Client

DAY_MS = 86_400_000
OTHER_SETTINGS = {"retention_ms": 60 * DAY_MS, "lease_ms": 77_000, "attempts_max": 77, "tags": {"team": "other"}}


def assert_keeps_existing(client: Client, run: Callable[[], object]) -> None:
    """Run a sample, customize everything that it has created, and check that a second run keeps all of that.

    A setting is customized only if the sample has left it at its default. The added messages are delayed, because a
    consumer is meant to take ready ones.
    """
    run()
    defaults = client.queue("other-team").create().info()["settings"]
    paths = []
    for queue in client.request("GET", "/v1/queues")["queues"]:
        path = f"/v1/queues/{queue['queue']}"
        settings = client.request("GET", path)["settings"]
        client.request("PATCH", path, {k: v for k, v in OTHER_SETTINGS.items() if settings.get(k) == defaults.get(k)})
        message_id = client.queue(queue["queue"]).send("other", group="other", delay=86_400)
        paths += [(path, "settings"), (f"{path}/messages/{message_id}", "state")]
    for topic in client.request("GET", "/v1/topics")["topics"]:
        path = f"/v1/topics/{topic['topic']}"
        client.request("PUT", path, {"fifo": topic["fifo"], "labels": {"DisplayName": "other"}})
        client.request("PUT", f"{path}/subscriptions/other", {"queue": "other-team", "pattern": "other"})
        paths += [(path, "labels"), (f"{path}/subscriptions/other", "pattern")]
    before = {path: client.request("GET", path)[field] for path, field in paths}
    run()
    for path, field in paths:
        after = client.request("GET", path)[field]
        assert after == before[path], f"the sample changes {path} from {before[path]} to {after}"
