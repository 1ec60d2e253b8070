"""Adapts Celery's worker: its acks, its failures, its revocations, and mingle, in which a new worker learns of them."""

import logging
from contextlib import suppress
from functools import cache, partial
from typing import Any

from trimaran.adapters.kombu_revocations import Revocations
from trimaran.adapters.versions import warn_if_too_old

REPLY_TIMEOUT_S = 3.0
HELLO_IDS_MAX = 20_000
"""The number of revoked ids that fit in a command. Replies have no such limit."""
log = logging.getLogger("trimaran")


@cache
def patch_celery_worker() -> None:
    """Enable mingle, which Celery limits to the transports that it knows, pass on tracebacks, and batch late acks."""
    import celery
    from celery.concurrency.prefork import TaskPool
    from celery.signals import task_received
    from celery.worker.consumer.mingle import Mingle
    from celery.worker.request import Request

    def on_failure(request: Any, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        with suppress(AttributeError):  # The message came by another transport.
            request.message.channel.set_traceback(request.message.delivery_tag, exc_info.traceback)
        return usual_on_failure(request, exc_info, *args, **kwargs)

    def on_received(sender: Any, request: Any, **_: Any) -> None:
        # In other pools, the next task could block or kill the process that holds the ack.
        if request.task.acks_late and isinstance(sender.pool, TaskPool) and sender.prefetch_multiplier != 1:
            with suppress(AttributeError):
                request.message.channel.deferrable.add(request.message.delivery_tag)

    warn_if_too_old(celery)
    task_received.connect(on_received, weak=False)
    usual_on_failure, Request.on_failure = Request.on_failure, on_failure
    _watch_revocations()
    usual = Mingle.send_hello
    Mingle.compatible_transports = {*Mingle.compatible_transports, "trimaran"}
    Mingle.send_hello = lambda step, consumer: (
        _send_hello(consumer) if consumer.connection.transport.driver_type == "trimaran" else usual(step, consumer)
    )


adapt_worker = patch_celery_worker
"""The former name, which the tests of release 0.5.0 import."""


def _watch_revocations() -> None:
    """Cancel the delayed tasks whose revocation a worker hears, or knows when it begins to consume a queue."""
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
    """Return the other workers' replies. Unlike Celery's version, this counts them, and never stops the worker."""
    app = consumer.app
    replies: dict[str, Any] = {}
    if not app.conf.worker_enable_remote_control:
        return replies
    try:
        with app.connection_for_read() as connection:
            expected = connection.channel().count_bound_queues(app.control.mailbox.exchange.name)
            if expected and 0 < (count := _ask(consumer, connection, expected, replies)) < expected:
                # This worker hears no commands yet, so it has missed the revocations during the wait for a dead one.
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
            raise TimeoutError  # This ends kombu's wait. Its `limit` counts batches of replies instead.

    inspect = consumer.app.control.inspect(timeout=REPLY_TIMEOUT_S, callback=on_reply, connection=connection)
    inspect.hello(consumer.hostname, list(consumer.controller.state.revoked)[-HELLO_IDS_MAX:])
    return count
