"""Reads the settings of a kombu connection, and refuses the Redis and AMQP settings that can have no effect here."""

import ssl
from typing import Any

from kombu.utils.url import parse_url

CHOICES = {
    "virtual_host_as_prefix": ("True", "False", "true", "false"),
    "priority_order": ("highest_first", "lowest_first"),
    "queue_order_strategy": ("round_robin", "priority", "sorted"),
}
"""The allowed values of each transport option that has a fixed set of values."""
SUPPORTED = {
    "transport option": "key queue_name_prefix confirm_publish "
    # The following options configure kombu's own retries.
    "max_retries interval_start interval_step interval_max connect_retries_timeout errback callback on_revive "
    "retry_errors",
    "connection parameter": "transport hostname port userid password virtual_host ssl connect_timeout",
    "ssl option": "ca_certs",
}
"""For each kind of setting, a space-separated list of the settings that this transport supports."""
HARMLESS_VALUES = {
    "cert_reqs": ssl.CERT_REQUIRED,
    "check_hostname": True,
    "revoke_expired": True,
    "heartbeat": 120,
}
"""Settings that the transport does not read, each with a value that it accepts.

The first three values ask for what the transport does anyway. A `heartbeat` of 120 is Celery's default, so it does not
show that the user asked for heartbeats.
"""
_REMEDIES = {
    "Use the broker URL's path, or the transport option queue_name_prefix": "global_keyprefix fanout_prefix "
    "virtual_host",
    "Every queue has the priorities 0 to 9. For the order of Redis, set the transport option priority_order to "
    '"lowest_first"': "priority_steps sep",
    "A worker extends its leases while it lives. To change them, set the queue's lease_ms": "visibility_timeout "
    "ack_emulation unacked_key unacked_index_key unacked_mutex_key unacked_mutex_expire unacked_restore_limit "
    "unacked_restore_interval unacked_restore_throttle",
    "List several nodes in the broker URL: the client has its own timeouts, and fails over": "host heartbeat "
    "socket_timeout socket_connect_timeout socket_keepalive socket_keepalive_options socket_settings connect_timeout "
    "read_timeout write_timeout health_check_interval retry_on_timeout master_name min_other_sentinels sentinel_kwargs",
    "Put an access key in the broker URL, or in the transport option key": "userid password login_method "
    "login_response authentication credential_provider reauth_check_interval certfile keyfile",
    'Use broker_use_ssl = {"ca_certs": FILE}. The certificate and the host name are always verified': "ssl ca_certs "
    "ca_path ca_data cert_reqs check_hostname server_hostname context",
    "Use broker_pool_limit": "max_connections channel_max",
    "Catch trimaran.Full, which a publish raises instead of blocking": "on_blocked on_unblocked",
    "Bind a queue for every routing key, because other messages are dropped": "deadletter_queue",
}
REMEDIES = {name: remedy for remedy, names in _REMEDIES.items() for name in names.split()}


def url_parts(connection: Any) -> list[dict[str, Any]]:
    """Return one dictionary (hostname, port, userid and so on) for each broker URL of a kombu connection.

    The list ends with one extra dictionary, which holds the parameters that the connection was created with. The order
    of the list does not change when kombu fails over to another URL.
    """
    if without_scheme := [address for address in connection.alt if "://" not in address]:
        raise ValueError(f"every broker URL must start with trimaran://, but got {without_scheme[0]}")
    return [*map(parse_url, connection.alt), connection._initial_params]


def check_options(connection: Any) -> None:
    """Raise `ValueError` for the first setting that has no effect. Values are not shown, because some are secret."""
    urls = url_parts(connection)
    _check("transport option", connection.transport_options)
    for parts in urls:
        _check("connection parameter", {name: value for name, value in parts.items() if value})
        _check("ssl option", parts["ssl"] if isinstance(parts.get("ssl"), dict) else {})
    for name in ("transport", "userid", "virtual_host", "ssl"):
        if len({str(parts.get(name) or "").rstrip("/") for parts in urls[:-1]} - {""}) > 1:
            raise ValueError(f"The broker URLs differ in {name}, but all nodes need the same value. Make them equal.")


def _check(kind: str, settings: dict[str, Any]) -> None:
    for name, value in list(settings.items()):
        # kombu's Redis transport puts `ssl_` before the name of each TLS option, as in `ssl_ca_certs`.
        plain = name.removeprefix("ssl_")
        choices = CHOICES.get(name, ())
        is_harmless = value is None or (plain, value) in HARMLESS_VALUES.items()
        if not (name in SUPPORTED[kind].split() or str(value) in choices or is_harmless):
            remedy = f"Use one of {', '.join(choices)}" if choices else REMEDIES.get(plain, "Remove it")
            raise ValueError(
                f"Trimaran does not support {'this value of ' if choices else ''}the {kind} {name}. {remedy}."
            )
