"""Patches Celery's worker for this transport.

Mingle is the step at start-up in which a worker sends a `hello` command, and the other workers reply with the ids of
revoked tasks.
"""

import logging
from contextlib import suppress
from functools import cache, partial
from typing import Any

from trimaran.adapters.kombu_revocations import Revocations
from trimaran.adapters.versions import warn_if_too_old

REPLY_TIMEOUT_S = 3.0
HELLO_IDS_MAX = 20_000
"""The most revoked ids that a `hello` carries, so that it fits into one message. A larger reply is sent in parts."""
log = logging.getLogger("trimaran")


@cache
def patch_celery_worker() -> None:
    """Install these patches, once in each process:

    - A failed task passes its traceback to the channel, which stores it if the message is rejected.
    - The acks of tasks with `acks_late` may be delayed, so that several share a request.
    - Revoking a task deletes its delayed message.
    - Mingle is enabled. Celery enables it only for the transports that it knows.
    """
    import celery
    from celery.concurrency.prefork import TaskPool
    from celery.signals import task_received
    from celery.worker.consumer.mingle import Mingle
    from celery.worker.request import Request

    def on_failure(request: Any, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        with suppress(AttributeError):  # The channels of other transports have no `set_traceback`.
            request.message.channel.set_traceback(request.message.delivery_tag, exc_info.traceback)
        return usual_on_failure(request, exc_info, *args, **kwargs)

    def on_received(sender: Any, request: Any, **_: Any) -> None:
        # Delay acks only in the prefork pool. Other pools run tasks in this process, so the next task could block or
        # kill it before the delayed ack is sent.
        if request.task.acks_late and isinstance(sender.pool, TaskPool) and sender.prefetch_multiplier != 1:
            with suppress(AttributeError):
                request.message.channel.deferrable.add(request.message.delivery_tag)

    warn_if_too_old(celery)
    task_received.connect(on_received, weak=False)
    usual_on_failure = Request.on_failure
    Request.on_failure = on_failure
    _watch_revocations()
    usual = Mingle.send_hello
    Mingle.compatible_transports = {*Mingle.compatible_transports, "trimaran"}
    Mingle.send_hello = lambda step, consumer: (
        _send_hello(consumer) if consumer.connection.transport.driver_type == "trimaran" else usual(step, consumer)
    )


adapt_worker = patch_celery_worker
"""The former name, which the tests of release 0.5.0 import."""


def _watch_revocations() -> None:
    """Make the worker delete the delayed messages of revoked tasks.

    It searches for a task when it receives the command to revoke it. It searches for all tasks that it knows to be
    revoked when it starts, and when it begins to consume a further queue.
    """
    from celery.signals import worker_ready
    from celery.worker.consumer import Consumer
    from celery.worker.control import Panel
    from kombu.utils.functional import maybe_list

    revocations_of = cache(Revocations)

    def cancel(consumer: Any, task_ids: Any) -> None:
        if consumer.connection is not None and consumer.connection.transport.driver_type == "trimaran":
            revocations_of(consumer).add(task_ids)

    def on_ready(sender: Any, **_: Any) -> None:
        cancel(sender, sender.controller.state.revoked)

    def on_command(usual: Any, state: Any, task_id: Any, **arguments: Any) -> Any:
        try:
            return usual(state, task_id=task_id, **arguments)
        finally:
            cancel(state.consumer, maybe_list(task_id) or [])

    def add_task_queue(consumer: Any, *arguments: Any, **options: Any) -> None:
        usual_add_task_queue(consumer, *arguments, **options)
        on_ready(consumer)

    worker_ready.connect(on_ready, weak=False)
    usual_add_task_queue = Consumer.add_task_queue
    Consumer.add_task_queue = add_task_queue
    for command in ("revoke", "terminate"):
        Panel.data[command] = partial(on_command, Panel.data[command])


def _send_hello(consumer: Any) -> dict[str, Any]:
    """Send mingle's `hello`, and return the other workers' replies.

    Unlike Celery's version, this returns as soon as every worker has replied, and only logs a failure.
    """
    app = consumer.app
    replies: dict[str, Any] = {}
    if not app.conf.worker_enable_remote_control:
        return replies
    try:
        with app.connection_for_read() as connection:
            expected = connection.channel().count_bound_queues(app.control.mailbox.exchange.name)
            if expected and 0 < (count := _ask(consumer, connection, expected, replies)) < expected:
                # A worker did not reply, so the wait lasted until the timeout. This worker receives no commands yet,
                # and has missed any revocation during that wait. Ask the workers that did reply again.
                _ask(consumer, connection, count, replies)
    except Exception as error:  # For example, access is denied, or another application replies with pickle.
        log.warning("mingle failed, so this worker may run revoked tasks (--without-mingle skips it): %s", error)
    return replies


def _ask(consumer: Any, connection: Any, expected: int, replies: dict[str, Any]) -> int:
    """Send one hello, add the replies to `replies`, and return their number."""
    count = 0

    def on_reply(reply: dict[str, Any]) -> None:
        nonlocal count
        replies.update(reply)
        count += 1
        if count == expected:
            # End kombu's wait for replies. Its argument `limit` cannot do that, because it counts batches of replies.
            raise TimeoutError

    inspect = consumer.app.control.inspect(timeout=REPLY_TIMEOUT_S, callback=on_reply, connection=connection)
    inspect.hello(consumer.hostname, list(consumer.controller.state.revoked)[-HELLO_IDS_MAX:])
    return count
