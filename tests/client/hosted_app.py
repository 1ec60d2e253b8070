"""A Django application that uses the client at import and in each request. test_hosts.py runs it in web servers."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse
from django.urls import path

from trimaran import Client
from trimaran.tasks import App

settings.configure(
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()

client, app = Client(retry_timeout=5), App()
client.queue("started", int).create().send(os.getpid())


@app.task
def report() -> None: ...


def round_trip(request, name):
    queue = client.queue(name, str).create()
    queue.send(name)
    report.enqueue()
    for message in queue.receive():
        # Django's shared connection does not survive gevent patching a preloaded application.
        with message, connections.create_connection("default").cursor() as cursor:
            cursor.execute("select 1")
        break
    if request.GET.get("threads"):
        with ThreadPoolExecutor(4) as threads:
            assert len(set(threads.map(queue.send, "abcdefgh"))) == 8
    return HttpResponse(asyncio.run(asyncio.sleep(0, message.body)))


def wait(request):
    (message,) = client.queue("awaited", str).receive_batch()
    message.ack()
    return HttpResponse(message.body)


def wake(request):
    client.queue("awaited", str).send("woken")
    return HttpResponse()


urlpatterns = [path("round-trip/<name>", round_trip), path("wait", wait), path("wake", wake)]
application, asgi = get_wsgi_application(), get_asgi_application()
