"""A Celery application whose task calls the test's handler (`tests.client.consumers`)."""

import os
from xmlrpc.client import Fault, ServerProxy

from celery import Celery
from celery.signals import worker_ready

import trimaran.kombu  # noqa: F401 (registers the transport)

app = Celery(broker=os.environ["TRIMARAN_URL"].replace("http", "trimaran"), task_acks_late=True)


@worker_ready.connect
def report_start(**_):
    os.write(1, b"worker started\n")  # Celery redirects `sys.stdout`


@app.task(name="job", autoretry_for=(Fault,), default_retry_delay=0)
def job(number):
    with ServerProxy(os.environ["HANDLER_URL"]) as test:
        test.handle(number)
