"""Celery, with Redis for both tasks and results. The split replaces itself with a chord.

Redis is the result backend that counts a chord's members without polling. Celery's manual advises a high prefetch for
short tasks. Tasks are acked after they finish, so that a dead worker loses none, as in the other frameworks.
"""

from celery import Celery, Task, chord

from benchmarks.tasks import meter
from benchmarks.tasks.pipeline import PAGES, document

app = Celery(broker=meter.BROKER, backend=meter.BROKER)
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=PAGES, worker_disable_rate_limits=True)

read = app.task(document.read, name="read")
merge = app.task(document.merge, name="merge")


@app.task(name="split", bind=True)
def split(task: Task, pages: int) -> object:
    return task.replace(chord([read.s(page) for page in range(pages)], merge.s()))


if __name__ == "__main__":
    document.measure(lambda pages: split.delay(pages).get())
