"""Every consumer that Trimaran ships, behind one interface. Each handles numbers from the queue `QUEUE`.

`Consumer.run` is a context in which `handle(number)` is called, on `concurrency` threads if the consumer has several.
An exception fails the attempt. `Consumer.body` returns the message that stands for a number.
"""

import asyncio
import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from socketserver import ThreadingMixIn
from typing import NamedTuple
from xmlrpc.server import SimpleXMLRPCServer

import dramatiq
import kombu
from taskiq import SimpleRetryMiddleware, TaskiqMessage
from taskiq.api import run_receiver_task

import trimaran.dramatiq
import trimaran.kombu
import trimaran.taskiq
from tests.waiting import eventually_blocking
from trimaran import AsyncClient, Client
from trimaran.tasks import App
from trimaran.tasks.worker import Worker

QUEUE = "work"
JOIN_S = 60
APPS = "tests.client.worker_apps"


class Consumer(NamedTuple):
    run: Callable
    body: Callable[[int], str] = str
    keeps_fifo: bool = True
    is_process: bool = False


@contextmanager
def in_thread(work, stop):
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop()
        thread.join(JOIN_S)
        assert not thread.is_alive()


@contextmanager
def on_own_loop(work):
    """Run a coroutine on a new thread, and cancel it at the end."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(work)

    def run():
        with suppress(asyncio.CancelledError):
            loop.run_until_complete(task)
        loop.run_until_complete(loop.shutdown_asyncgens())

    with in_thread(run, lambda: loop.call_soon_threadsafe(task.cancel)):
        yield
    loop.close()


@contextmanager
def blocking_client(url, handle, concurrency, *, prefetch, stream):
    client, is_stopped, has_ended = Client(url, stream=stream), threading.Event(), threading.Event()

    def work():
        with client:
            for message in client.queue(QUEUE, str).receive(prefetch=prefetch, consumer=f"client-{id(client)}"):
                with message:
                    if message.body != "stop":
                        handle(int(message.body))
                if is_stopped.is_set():
                    break
        has_ended.set()

    def stop():
        """Wake the loop with messages. Another consumer may take some of them."""
        is_stopped.set()
        with Client(url) as other:
            queue = other.queue(QUEUE, str).create(single_active=False, paused=False, rate=None)
            for _ in range(10 * JOIN_S):
                queue.send("stop", group="stop")
                if has_ended.wait(0.1):
                    return

    with in_thread(work, stop):
        yield


def async_client(url, handle, concurrency, *, prefetch, stream):
    async def work():
        async with AsyncClient(url, stream=stream) as client:
            async for message in client.queue(QUEUE, str).receive(prefetch=prefetch, consumer=f"client-{id(client)}"):
                async with message:
                    await asyncio.to_thread(handle, int(message.body))

    return on_own_loop(work())


def task_worker(url, handle, concurrency):
    app = App(url, queue=QUEUE)

    @app.task(name="job")
    def job(number: int) -> None:
        handle(number)

    return on_own_loop(Worker(app, concurrency=concurrency).run())


@contextmanager
def kombu_consumer(url, handle, concurrency):
    """Ack after the work, as Celery does with `task_acks_late`."""
    is_stopped = threading.Event()

    def process(number, message):
        try:
            handle(number)
        except ConnectionError:
            message.requeue()
        else:
            message.ack()

    def work():
        with kombu.Connection(url.replace("http", "trimaran")) as connection, ThreadPoolExecutor(concurrency) as pool:
            callbacks, queues = [partial(pool.submit, process)], [kombu.Queue(QUEUE)]
            with kombu.Consumer(connection, queues, callbacks=callbacks, prefetch_count=4 * concurrency):
                while not is_stopped.is_set():
                    with suppress(TimeoutError):
                        connection.drain_events(timeout=0.02)

    with in_thread(work, is_stopped.set):
        yield


def kombu_body(body, **headers):
    properties = {"delivery_info": {"exchange": "", "routing_key": QUEUE}, "delivery_tag": ""}
    envelope = {"content-type": "application/json", "content-encoding": "utf-8", "headers": headers}
    return json.dumps(envelope | {"body": json.dumps(body), "properties": properties})


class HandlerServer(ThreadingMixIn, SimpleXMLRPCServer):
    """Lets the tasks of another process call `handle`."""


@contextmanager
def worker_process(url, handle, concurrency, *, command):
    """Run a worker's real command, and log its output.

    The context begins when the worker is up or has refused to start. Its imports take far more CPU time than a test's
    work, so they must not count against the test's deadlines.
    """
    with HandlerServer(("127.0.0.1", 0), logRequests=False, allow_none=True) as server:
        server.register_function(handle, "handle")
        variables = {"TRIMARAN_URL": url, "HANDLER_URL": f"http://127.0.0.1:{server.server_address[1]}"}
        variables["DJANGO_SETTINGS_MODULE"] = f"{APPS}.django_settings"
        argv = [sys.executable, "-m", *command.split(), "--concurrency", str(concurrency)]
        is_up = threading.Event()

        def log_output():
            for line in process.stdout:
                if "worker started" in line:
                    is_up.set()
                logging.getLogger("worker").warning(line.rstrip())

        with (
            in_thread(partial(server.serve_forever, 0.02), server.shutdown),
            subprocess.Popen(
                argv, env=os.environ | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            ) as process,
            in_thread(log_output, process.terminate),
        ):
            eventually_blocking(lambda: is_up.is_set() or process.poll() is not None, f"`{command}` has started")
            yield


def django_body(number):
    arguments = {"path": f"{APPS}.django_jobs.job", "args": [number], "kwargs": {}}
    return json.dumps({"task": "django", "arguments": arguments})


@contextmanager
def dramatiq_worker(url, handle, concurrency):
    broker = trimaran.dramatiq.TrimaranBroker(url, middleware=[dramatiq.middleware.Retries(min_backoff=1)])
    dramatiq.actor(lambda number: handle(number), actor_name="job", queue_name=QUEUE, broker=broker)
    worker = dramatiq.Worker(broker, worker_threads=concurrency, worker_timeout=20)
    worker.start()
    try:
        yield
    finally:
        worker.stop()
        broker.close()


def dramatiq_body(number):
    return dramatiq.Message(QUEUE, "job", (number,), {}, {}, message_timestamp=number).encode().decode()


def taskiq_worker(url, handle, concurrency):
    async def work():
        broker = trimaran.taskiq.TrimaranBroker(url, queue=QUEUE).with_middlewares(SimpleRetryMiddleware())

        @broker.task(task_name="job")
        async def job(number: int) -> None:
            await asyncio.to_thread(handle, number)

        await broker.startup()
        try:
            await run_receiver_task(broker, max_async_tasks=concurrency)
        finally:
            await broker.shutdown()

    return on_own_loop(work())


def taskiq_body(number):
    labels = {"retry_on_error": "true"}
    return TaskiqMessage(
        task_id=str(number), task_name="job", labels=labels, args=[number], kwargs={}
    ).model_dump_json()


CONSUMERS = {
    **{
        f"{run.__name__} prefetch {prefetch} {'stream' if stream else 'http'}": Consumer(
            partial(run, prefetch=prefetch, stream=stream)
        )
        for run in (blocking_client, async_client)
        for prefetch in (1, 5)
        for stream in (True, False)
    },
    "task worker": Consumer(task_worker, lambda number: json.dumps({"task": "job", "arguments": {"number": number}})),
    "kombu": Consumer(kombu_consumer, kombu_body),
    "celery": Consumer(
        partial(worker_process, command=f"celery -A {APPS}.celery_app worker -Q {QUEUE} --without-mingle"),
        lambda number: kombu_body([[number], {}, {}], task="job", id=str(number)),
        keeps_fifo=False,
        is_process=True,
    ),
    "django": Consumer(
        partial(worker_process, command="trimaran.cli.main work trimaran.django:default"), django_body, is_process=True
    ),
    "dramatiq": Consumer(dramatiq_worker, dramatiq_body, keeps_fifo=False),
    "taskiq": Consumer(taskiq_worker, taskiq_body, keeps_fifo=False),
}
