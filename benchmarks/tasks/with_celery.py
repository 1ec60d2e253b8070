"""Celery, configured to ack a task after it finishes, as the other frameworks do."""

from celery import Celery

import trimaran.kombu  # noqa: F401
from benchmarks.tasks import meter

app = Celery(broker=meter.BROKER.replace("http:", "trimaran:").replace(",", ";"))
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=100, broker_pool_limit=meter.THREADS)


def short(text: str) -> None:
    meter.count_task()


task = app.task(short, name="short")

if __name__ == "__main__":
    meter.produce(task.delay)
