"""Connects an application to the test node, and runs its worker. Everything here runs on the node's event loop."""

import asyncio
from concurrent.futures import Future
from threading import Thread

from trimaran.client.blueprint import SubstituteKey
from trimaran.client.client import AsyncClient
from trimaran.client.credentials import TemporaryKey, find_key
from trimaran.client.options import Duration, milliseconds
from trimaran.tasks.app import App
from trimaran.tasks.queue_setup import set_up_worker_queues, worker_queues
from trimaran.tasks.schedules import sync_schedules
from trimaran.tasks.worker import Worker
from trimaran.testing.clocks import keep_loop_running
from trimaran.testing.enqueued import JobLog
from trimaran.testing.node import Node
from trimaran.testing.production import Keys, Production
from trimaran.testing.redirection import Redirection

POLL_S = 0.005


class _RunningWorker:
    """A worker on the current event loop, or on its own loop in a thread, as in a worker process."""

    def __init__(self, app: App, *, in_thread: bool) -> None:
        self.worker = Worker(app, grace=0)
        self._loop: Future[asyncio.AbstractEventLoop] = Future()
        self.done: asyncio.Future[None]
        if in_thread:
            done: Future[None] = Future()
            self.done = asyncio.wrap_future(done)
            Thread(target=self._run_in_thread, args=(done,), name="trimaran-test-worker").start()
        else:
            self.done = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop the worker. Raises the error that ended it, if any."""
        loop = await asyncio.wrap_future(self._loop)
        if not loop.is_closed():
            loop.call_soon_threadsafe(self.worker.stop)
        await self.done

    async def _run(self) -> None:
        keep_loop_running()
        self._loop.set_result(asyncio.get_running_loop())
        await self.worker.run()

    def _run_in_thread(self, done: Future[None]) -> None:
        try:
            asyncio.run(self._run())
        except BaseException as error:
            done.set_exception(error)
        else:
            done.set_result(None)


def without_token(key: str | TemporaryKey | None = None) -> str:
    """Return a client's `key` for a test node, which knows no issuer, and ignores an access key while it has none."""
    found = find_key(key)
    return "TEST:unused" if isinstance(found, TemporaryKey) else found


class Harness:
    """A test node, with an optional application and its worker."""

    def __init__(self, app: App | None, production: Production, *, keeps_worker: bool, in_thread: bool) -> None:
        self._app = app
        self._production = production
        self._keeps_worker = keeps_worker
        self._in_thread = in_thread
        self._running: _RunningWorker | None = None
        self.node = Node(has_keys=production.grants is not None)
        self.keys = Keys(admin=without_token(), application=None)
        self.log = JobLog(app)

    async def start(self) -> str:
        """Start the node, create the application's queues and schedules, and start its worker. Returns the URL."""
        url = await self.node.start()
        try:
            self.keys = await self._production.set_up(url, self.keys.admin)
            if self._app is not None:
                await self._start_app(self._app, url)
            self.redirection = Redirection(url, self.keys.application)
        except BaseException:
            await self.node.stop()
            raise
        return url

    async def _start_app(self, app: App, url: str) -> None:
        self._previous_urls = app.urls
        self._previous_key = app.key
        key = self.keys.application or without_token(app.key)
        app.key = key if app.key else SubstituteKey(key)
        app.connect(url)
        app.middleware.insert(0, self.log.middleware)
        try:
            async with AsyncClient(url, key=self.keys.application or self.keys.admin) as client:
                queues = await set_up_worker_queues(app, client)
                await sync_schedules(app, client)
                if self._keeps_worker and self.keys.application is not None:
                    # Receive once from each queue, to check that the access key may consume. A missing right then fails
                    # the test here, instead of in the worker's background task. The queues are still empty, so no job
                    # is taken.
                    for name in queues:
                        await client.queue(name, str).receive_batch(wait=0)
        except BaseException:
            self._restore_app()
            raise
        if self._keeps_worker:
            self._running = _RunningWorker(app, in_thread=self._in_thread)

    async def stop_worker(self) -> None:
        """Stop the worker if it is running."""
        running, self._running = self._running, None
        if running is not None:
            await running.stop()

    def restore_clients(self) -> None:
        """Point the application and the redirected clients at their previous cluster."""
        self.redirection.end()
        self._restore_app()

    def _restore_app(self) -> None:
        """Point the application at its previous cluster."""
        if self._app is not None:
            self._app.middleware[:] = [each for each in self._app.middleware if each != self.log.middleware]
            self._app.key = self._previous_key
            self._app.connect(self._previous_urls)

    async def advance_time(self, duration: Duration) -> None:
        """Advance the clock. A running worker keeps its leases, as it would in real time."""
        renewed = worker_queues(self._app) if self._app is not None and self._running is not None else ()
        await self.node.shard.advance_time(milliseconds(duration) / 1000, renewed)

    async def run_until_idle(self, *, delayed: bool, timeout: Duration) -> None:
        """Run the application's jobs, including any jobs that those jobs enqueue, until no job is ready or running."""
        if self._app is None:
            raise RuntimeError(
                "there are no tasks to run: use InMemoryCluster(app), or define the fixture trimaran_app"
            )
        running = self._running = self._running or _RunningWorker(self._app, in_thread=self._in_thread)
        shard = self.node.shard
        queues = worker_queues(self._app)
        timeout_s = milliseconds(timeout) / 1000
        try:
            async with asyncio.timeout(timeout_s):
                while not running.done.done():
                    if not shard.is_idle(queues) or running.worker.has_running_tasks:
                        await asyncio.sleep(POLL_S)
                    elif delayed and (due_s := shard.next_due_s(queues)) is not None:
                        await self.advance_time(due_s)
                        await asyncio.sleep(0)
                    else:
                        return
        except TimeoutError:
            raise TimeoutError(f"jobs are still waiting or running after {timeout_s:g} s") from None
        finally:
            if not self._keeps_worker or running.done.done():
                await self.stop_worker()
