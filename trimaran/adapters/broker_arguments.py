"""Lets the dramatiq and taskiq brokers accept the URLs and arguments that were written for Redis or RabbitMQ."""

import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import parse_qsl

from trimaran.adapters.amqp_arguments import warn_once
from trimaran.client.options import Options

PRIORITY_MAX = 9
ENVIRONMENTS = {"db": "0", "virtual_host": "", "virtualhost": "", "namespace": "dramatiq"}
"""The arguments that separate environments, such as staging and production, on Redis or RabbitMQ.

Each argument maps to its default value. Any other value becomes a prefix of all queue names. For example, `db=2` turns
the queue `default` into `2-default`.
"""
REFUSED = {
    "host|port|(unix_socket_)?path|client|parameters|connection_pool|.*sentinel.*|master_name|.*startup_nodes": (
        "List the nodes in urls=, and separate environments with namespace="
    ),
    "username|login|password|credential.*|auth": 'Use key="ID:SECRET"',
    "ssl.*|ca(file|path|data)|certfile|keyfile|no_verify_ssl": "Use https:// URLs, and ca= for a private CA",
    "(dramatiq_)?dead_message_ttl|dead_letter_queue": "Give the queue a dead_letter_queue with its own retention_ms",
    "maxlen": "Set the queue's messages_max and overflow",
    "exchange|task_queues|additional_streams": "Run workers for each queue=, and label its tasks with queue_name",
    "consumer_group_name": "All workers of a queue share its tasks: give each group its own queue=",
}
"""The arguments whose omission would change where tasks go, how they are protected, or how long they are kept.

Each key is a regular expression for argument names, and its value is the remedy. The first key that matches is used.
"""
UNNECESSARY = {
    "heartbeat_timeout|idle_timeout|requeue_deadline|unacknowledged_.*": "Set the queue's lease_ms",
    "max_priority": "Every queue has the priorities 0 to 9",
    "delay_queue|delayed_message_.*": "Remove it: every queue supports delays",
    "maintenance_chance|mkstream|xread_block|loop|locale|protocol|heartbeat|fail_fast|cache(_config)?|encoding.*"
    "|(socket|tcp|client|lib|driver|read|load_balancing|max_inbound)_.*|.*(connect|retry|timeout|maint_).*"
    "|.*_(max|interval|responses|resolver|class|dispatcher|remap|steps|coverage)|approximate|consumer_(name|id)": (
        "Remove it: the client manages its connections, retries and failover"
    ),
}
"""The arguments that only tune the former broker or its connections, in the format of `REFUSED`."""


def translate_arguments(urls: str | Sequence[str] | None, arguments: dict[str, Any]) -> tuple[str, str]:
    """Read a broker's arguments, and return the node URLs and the prefix for queue names.

    Raises `TypeError` for an argument that is unknown or in `REFUSED`. No message has its value, which may be a secret.
    """
    given = dict(arguments)
    if urls and given.get("url"):
        raise TypeError("TrimaranBroker() takes either urls or url, not both")
    urls = given.pop("url", None) or urls or ""
    given.pop("confirm_delivery", None)  # Trimaran confirms every send.
    nodes = []
    for url in re.split(r",|;(?=\s*https?://)", urls) if isinstance(urls, str) else urls:
        node, _, query = url.partition("?")
        nodes.append(node)
        given |= parse_qsl(query)
        if re.search(r"[^/]/(\d+|%2[Ff])/?$", node):  # The path looks like a Redis database or an AMQP virtual host.
            warn_once("The path of a node's URL is a proxy's prefix, not a database or virtual host. Use namespace=.")
    names = [(str(given.pop(name, "") or "").strip("/"), default) for name, default in ENVIRONMENTS.items()]
    for name, value in given.items():
        _check(name, is_set=value not in (None, False))
    return ",".join(nodes), "".join(f"{name}-" for name, default in names if name not in ("", default))


def _check(name: str, *, is_set: bool) -> None:
    remedies = REFUSED | UNNECESSARY
    pattern = next((each for each in remedies if re.fullmatch(each, name)), None)
    if pattern is None:
        raise TypeError(f"TrimaranBroker() got an unexpected keyword argument or URL parameter {name!r}")
    if is_set and pattern in REFUSED:
        raise TypeError(f"Trimaran does not support the broker option {name}. {remedies[pattern]}.")
    if is_set:
        warn_once(f"Trimaran has no use for the broker option {name}. {remedies[pattern]}.")


def message_options(key: str, delay_s: float | None, priority: int) -> Options:
    """Return the send options for a task. A negative delay becomes 0. The priority is clamped to the range 0 to 9."""
    options = Options(key=key)
    if delay_s is not None:
        options["delay"] = max(0, delay_s)
    if priority:
        options["priority"] = min(max(0, priority), PRIORITY_MAX)
        if options["priority"] != priority:
            warn_once("A task's priority is out of range, and the nearest one is used. Use 0 to 9, higher first.")
    return options
