"""Gives the queues and topics of each virtual host their own names.

A program of release 0.6 uses the same names whatever its virtual host is. Such a program and a newer one with the same
broker URL would miss each other's messages. A connection with a virtual host therefore refuses to go on if it finds a
queue or a topic under the name that the older program would use. To tell which ones an older program cannot have
created, this transport tags those that it creates.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from typing import Any

from trimaran.adapters.kombu_options import url_parts
from trimaran.client.blocking import Client
from trimaran.client.errors import AccessDenied, NotFound
from trimaran.client.names import sanitize_name

HOST_TAG = "kombu-virtual-host"


class VirtualHost:
    """The namespace of one connection: its `queue_name_prefix` and the path of its URL."""

    def __init__(self, connection: Any, client: Client) -> None:
        options = connection.transport_options
        hosts = [host for parts in url_parts(connection) if (host := str(parts["virtual_host"] or "").rstrip("/"))]
        self._host = hosts[0] if hosts else ""
        self._client = client
        self._checked: set[str] = set()
        shared = str(options.get("queue_name_prefix") or "")
        literal = f"{shared}{self._host.lstrip('/')}-" if self._host else shared
        choice = options.get("virtual_host_as_prefix")
        self.tags = {HOST_TAG: self._host or "/"} if choice is None else {}
        """The tags of a queue or a topic that this connection creates."""
        if choice is None:
            self._prefix = shared + _unique_prefix(self._host)
        else:
            self._prefix = literal if str(choice).lower() == "true" else shared
        others = {shared: "False", literal: "True"} if choice is None else {}
        self._former = {prefix: value for prefix, value in others.items() if prefix != self._prefix}
        """The prefixes that an older program with this URL may use, each with its value of `virtual_host_as_prefix`."""
        self._is_literal = self._prefix == literal

    def cluster_name(self, name: str) -> str:
        """Return the name that a kombu queue or exchange has in the cluster."""
        return sanitize_name(self._prefix + name)

    def check_dead_letter_queue(self, settings: dict[str, Any]) -> None:
        """Raise `ValueError` if declared settings would send dead letters to a queue that all virtual hosts share."""
        if self._former and (target := settings.get("dead_letter_queue")) and not target.startswith(self._prefix):
            raise ValueError(
                f"the dead_letter_queue {target} is outside the virtual host {self._host!r}. Set the queue argument "
                f'x-dead-letter-exchange to "", and x-dead-letter-routing-key to {target!r}.'
            )

    def check_queue(self, queue: str, *, exists: bool) -> None:
        """Raise `ValueError` if an older program may use this queue under another name.

        Once the queue exists under its own name, only waiting kombu messages count as a sign of such a program. A
        namesake that belongs to someone else then stops nothing.
        """
        for prefix, former in self._former_names("queue", queue):
            with suppress(NotFound, AccessDenied):  # An older program with this access key could not use it either.
                old = self._client.queue(former, str)
                if HOST_TAG in old.info()["settings"]["tags"]:
                    continue
                if not exists or any('"delivery_info"' in str(each.get("body")) for each in old.peek(max_messages=1)):
                    raise self._refusal(f"queue {former}", queue, prefix)

    def check_exchange(self, exchange: str, exists: Callable[[], bool]) -> None:
        """Raise `ValueError` if this exchange is new, and an older program may use it under another name."""
        for prefix, former in self._former_names("topic", exchange):
            with suppress(NotFound, AccessDenied):
                labels = self._client.request("GET", f"/v1/topics/{former}").get("labels", {})
                if f"tag:{HOST_TAG}" not in labels and not exists():
                    raise self._refusal(f"topic {former}", exchange, prefix)

    def _former_names(self, kind: str, name: str) -> Iterator[tuple[str, str]]:
        """Yield each former prefix with the full name, unless an earlier check of this name has passed."""
        if self._former and f"{kind} {name}" not in self._checked:
            yield from ((prefix, sanitize_name(prefix + name)) for prefix in self._former)
            self._checked.add(f"{kind} {name}")

    def _refusal(self, found: str, name: str, prefix: str) -> ValueError:
        separate = "set it to True" if self._is_literal else f"replace the path by queue_name_prefix={self._prefix!r}"
        return ValueError(
            f"the virtual host {self._host!r} gives {name} the name {self.cluster_name(name)}, but the {found} exists, "
            "which a program of Trimaran 0.6 with this broker URL may use. To keep using it, set the transport option "
            f"virtual_host_as_prefix to {self._former[prefix]}. If it is drained or belongs to another environment, "
            f"{separate} in all senders and workers."
        )


def _unique_prefix(host: str) -> str:
    """Return a prefix whose only hyphen is its last character, so that no other host's prefix begins with it."""
    if not re.fullmatch(r"[A-Za-z0-9_]*", host):
        host = f"{re.sub(r'[^A-Za-z0-9_]', '_', host)[:32]}_{sha256(host.encode()).hexdigest()[:12]}"
    return f"{host}-" if host else ""
