"""Hooks in a Celery worker, mainly for mingle: the step in which a new worker learns which tasks are revoked."""

import logging
from functools import cache
from typing import Any

from kombu.exceptions import OperationalError

from trimaran.adapters.kombu_publisher import flush_all
from trimaran.client.errors import APIError

REPLY_TIMEOUT_S = 3.0
HELLO_IDS_MAX = 20_000
"""The number of revoked ids that fit in a command. Replies have no such limit."""
log = logging.getLogger("trimaran")


@cache
def adapt_worker() -> None:
    """Enable mingle, which Celery limits to the transports that it knows."""
    from celery.signals import worker_process_shutdown
    from celery.worker.consumer.mingle import Mingle

    usual = Mingle.send_hello
    Mingle.compatible_transports = {*Mingle.compatible_transports, "trimaran"}
    Mingle.send_hello = lambda step, consumer: (
        _send_hello(consumer) if consumer.connection.transport.driver_type == "trimaran" else usual(step, consumer)
    )
    worker_process_shutdown.connect(flush_all)  # A pool process runs no `atexit` functions.


def _send_hello(consumer: Any) -> dict[str, Any]:
    """Return the other workers' replies. Unlike Celery's version, this counts them, and survives a refusal."""
    app = consumer.app
    try:
        with app.connection_for_read() as connection:
            if workers := connection.channel().count_bound_queues(app.control.mailbox.exchange.name):
                inspect = app.control.inspect(timeout=REPLY_TIMEOUT_S, limit=workers, connection=connection)
                return inspect.hello(consumer.hostname, list(consumer.controller.state.revoked)[-HELLO_IDS_MAX:]) or {}
    except (APIError, OperationalError) as error:
        log.warning("mingle failed, so this worker may run revoked tasks (--without-mingle skips it): %s", error)
    return {}
