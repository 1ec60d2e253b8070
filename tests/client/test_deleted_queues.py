"""Every task worker survives the deletion of its queue, and declares its resources as a program's."""

import pytest

from tests.client.consumers import CONSUMERS, QUEUE
from tests.waiting import eventually_blocking
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.extended

WORKERS = ("task worker", "celery", "django", "dramatiq", "taskiq")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.extended] * CONSUMERS[name].is_process) for name in WORKERS]
)
def test_worker_creates_its_deleted_queue_again_and_no_file_would_prune_it(name):
    consumer, done = CONSUMERS[name], []
    with InMemoryCluster() as client, consumer.run(client.url, done.append, 1):
        queue = client.queue(QUEUE, str)

        def names(kind):
            return {f"{kind}:{each[kind]}" for each in client.request("GET", f"/v1/{kind}s")[f"{kind}s"]}

        def handle(number):
            eventually_blocking(lambda: f"queue:{QUEUE}" in names("queue"))
            queue.send(consumer.body(number))
            eventually_blocking(lambda: number in done and not queue.info()["leased"])

        handle(1)
        queue.delete()
        handle(2)
        existing = names("queue") | names("topic")
        for topic in names("topic"):
            listed = client.request("GET", f"/v1/topics/{topic.partition(':')[2]}/subscriptions")["subscriptions"]
            existing |= {f"subscription:{each['topic']}:{each['subscription']}" for each in listed}
        owners = client.request("GET", "/v1/owners")["owners"]
        assert existing <= {each["resource"] for each in owners if each["by_program"]}
