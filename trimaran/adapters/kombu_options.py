"""Reads the settings of a kombu connection, and warns about Redis and AMQP settings that have no effect here."""

import ssl
from typing import Any

from kombu.utils.url import parse_url

from trimaran.adapters.amqp_arguments import warn_once

CHOICES = {
    "priority_order": ("highest_first", "lowest_first"),
    "queue_order_strategy": ("round_robin", "priority", "sorted"),
}
"""The allowed values of each transport option that has a fixed set of values."""
SUPPORTED = {
    "transport option": "key queue_name_prefix virtual_host_as_prefix revoke_expired confirm_publish "
    # The following options configure kombu's own retries.
    "max_retries interval_start interval_step interval_max connect_retries_timeout errback callback retry_errors",
    "connection parameter": "transport hostname port userid password virtual_host ssl connect_timeout",
    "ssl option": "ca_certs",
}
"""For each kind of setting, a space-separated list of the settings that this transport supports."""
HARMLESS_VALUES = {"cert_reqs": ssl.CERT_REQUIRED, "check_hostname": True, "server_hostname": None, "heartbeat": 120}
"""Settings that the transport ignores, each with a value that needs no warning.

The three TLS values ask for what the client does anyway. A `heartbeat` of 120 is Celery's default, so it does not show
that the user asked for heartbeats.
"""
_REMEDIES = {
    "Use the transport option queue_name_prefix": "global_keyprefix fanout_prefix virtual_host",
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


def name_prefix(connection: Any) -> str:
    """Return the prefix that this connection adds to the name of every queue and topic."""
    options = connection.transport_options
    hosts = _virtual_hosts(connection) if options.get("virtual_host_as_prefix") else []
    return str(options.get("queue_name_prefix", "")) + (f"{hosts[0]}-" if hosts else "")


def warn_about_options(connection: Any) -> None:
    """Warn of each setting that has no effect. Values are not logged, because some are secret."""
    options = connection.transport_options
    urls = url_parts(connection)
    _warn("transport option", options)
    for parts in urls:
        _warn("connection parameter", {name: value for name, value in parts.items() if value})
        _warn("ssl option", parts["ssl"] if isinstance(parts.get("ssl"), dict) else {})
    for name in ("transport", "userid", "virtual_host", "ssl"):
        if any(parts.get(name) not in (None, urls[0].get(name)) for parts in urls[1:-1]):
            warn_once(f"The broker URLs differ in {name}, but Trimaran uses one value for all nodes. Make them equal.")
    if (hosts := _virtual_hosts(connection)) and not options.get("virtual_host_as_prefix"):
        warn_once(
            f"Trimaran ignores the virtual host or database {hosts[0]!r}, so applications that differ only in it share "
            "their queues. Remove it from the broker URL, or set the transport option virtual_host_as_prefix."
        )


def _virtual_hosts(connection: Any) -> list[str]:
    return [host for parts in url_parts(connection) if (host := str(parts["virtual_host"] or "").strip("/"))]


def _warn(kind: str, settings: dict[str, Any]) -> None:
    for name, value in list(settings.items()):
        # kombu's Redis transport puts `ssl_` before the name of each TLS option, as in `ssl_ca_certs`.
        plain = name.removeprefix("ssl_")
        choices = CHOICES.get(name, ())
        if not (name in SUPPORTED[kind].split() or value in choices or (plain, value) in HARMLESS_VALUES.items()):
            remedy = f"Use one of {', '.join(choices)}" if choices else REMEDIES.get(plain, "Remove it")
            warn_once(f"Trimaran ignores the {kind} {name}. {remedy}.")
