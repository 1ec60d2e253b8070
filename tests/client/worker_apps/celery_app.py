"""A Celery application whose task calls the test's handler (`tests.client.consumers`)."""

import os
from xmlrpc.client import Fault, ServerProxy

from celery import Celery

import trimaran.kombu  # noqa: F401 (registers the transport)

app = Celery(broker=os.environ["TRIMARAN_URL"].replace("http", "trimaran"), task_acks_late=True)


@app.task(name="job", autoretry_for=(Fault,), default_retry_delay=0)
def job(number):
    with ServerProxy(os.environ["HANDLER_URL"]) as test:
        test.handle(number)
