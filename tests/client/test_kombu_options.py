"""Settings from Redis and RabbitMQ, and the places where Celery treats those brokers specially."""

import inspect
import re
import ssl
from importlib import import_module
from pathlib import Path

import amqp
import pytest
import redis
from kombu import Connection
from kombu.transport import redis as redis_transport

import trimaran.kombu  # noqa: F401 - it makes the transport known
from trimaran.adapters.kombu_options import check_options

URL = "trimaran://127.0.0.1:1"
WITHOUT_REPLACEMENT = re.compile(
    r"body_encoding|client_(name|properties)|fanout_patterns|sentinel_fanout_compat|frame_\w+|locale|on_(open|tune_ok)"
    r"|insist|server_side|do_handshake_on_connect|suppress_ragged_eofs|\w*(ciphers|version|ocsp|verify_flags)\w*"
)


def refusal(url=URL, **settings):
    try:
        check_options(Connection(url, **settings))
    except ValueError as error:
        return str(error)
    return None


def parameters(function):
    return set(inspect.signature(function).parameters) - {"self", "sock", "kwargs"}


def test_every_option_of_redis_and_amqp_takes_effect_or_is_refused_with_its_replacement():
    options = parameters(amqp.Connection.__init__) | set(redis_transport.SentinelChannel.from_transport_options)
    options |= set(re.findall(r"^\* ``(\w+)``", redis_transport.__doc__, re.MULTILINE))
    tls = parameters(amqp.transport.SSLTransport._wrap_socket_sni) | parameters(redis.SSLConnection.__init__)
    query = parameters(Connection._init_params) - {
        "transport",
        "hostname",
        "port",
        "userid",
        "password",
        "virtual_host",
    }
    found = [(name, refusal(transport_options={name: "4711"})) for name in options]
    found += [(name, refusal(ssl={name: "4711"})) for name in tls]
    found += [(name, refusal(f"{url}?{name}=4711")) for name in query - {"ssl"} for url in (URL, f"{URL};{URL}")]
    assert {name for name, text in found if not text} == {"confirm_publish", "ca_certs", "connect_timeout"}
    for name, text in (each for each in found if each[1]):
        assert f" {name}. " in text
        assert "4711" not in text
        assert text.endswith("Remove it.") == bool(WITHOUT_REPLACEMENT.fullmatch(name)), text


@pytest.mark.parametrize(
    ("url", "word"),
    [
        (f"{URL}/1;{URL}/2", "differ in virtual_host"),
        (f"{URL}?ssl_ca_certs=ca.pem", "broker_use_ssl"),
        (f"{URL};{URL}?socket_timeout=1", "socket_timeout"),
        (f"{URL};redis://127.0.0.1:2", "differ in transport"),
    ],
)
def test_part_of_a_url_without_effect_is_refused(url, word):
    with pytest.raises(ValueError, match=word):
        Connection(url).connect()


@pytest.mark.parametrize(
    "options", [{"priority_order": "low"}, {"revoke_expired": False}, {"virtual_host_as_prefix": "no"}]
)
def test_value_without_effect_is_refused(options):
    assert next(iter(options)) in refusal(transport_options=options)


def test_effective_settings_are_accepted():
    options = {"priority_order": "lowest_first", "queue_order_strategy": "sorted", "revoke_expired": True}
    options |= dict.fromkeys(
        parameters(Connection.ensure) - {"obj", "fun"}, 1
    )  # A publish stores its retry policy there.
    tls = {"cert_reqs": ssl.CERT_REQUIRED, "server_hostname": None}
    assert not refusal(f"trimaran://ID:SECRET@127.0.0.1:2//;{URL}", heartbeat=120, ssl=tls, transport_options=options)


def test_virtual_host_survives_a_failover_with_the_key():
    url = f"trimaran://ID:SECRET@127.0.0.1:2/staging;{URL}"
    connection = Connection(url, transport_options={"queue_name_prefix": "shop-"})
    connection.maybe_switch_next()
    for each in (connection.transport, connection.clone().transport):
        assert (each.virtual_host.cluster_name("q"), each._credentials["key"]) == ("shop-staging-q", "ID:SECRET")


NAME_TEST = re.compile(
    r"driver_(type|name)|\.transport_cls\b|\b(transport|scheme)['\"\]]* (==|!=|in|not in) "
    r"|(==|!=|startswith\(|in) ?[(\[{]*['\"](py)?(amqp|redis|sentinel)"
)
REVIEWED = {
    "celery/app/base.py": (2, "RabbitMQ's quorum queues need a detour for delays"),
    "celery/app/utils.py": (3, "text of a bug report"),
    "celery/beat.py": (1, "text of a warning"),
    "celery/events/dispatcher.py": (1, "no events on SQL"),
    "celery/events/event.py": (1, "Redis has no topic exchange"),
    "celery/utils/quorum_queues.py": (2, "RabbitMQ's quorum queues"),
    "celery/worker/consumer/delayed_delivery.py": (1, "RabbitMQ's quorum queues"),
    "celery/worker/consumer/gossip.py": (1, "stays off, as the manual says"),
    "celery/worker/consumer/mingle.py": (1, "enabled by trimaran.adapters.kombu_worker"),
    "celery/worker/consumer/tasks.py": (3, "quorum queues; Celery warns of worker_disable_prefetch"),
    "celery/worker/loops.py": (1, "register_with_event_loop also delivers at once"),
    "flower/app.py": (1, "the broker page, which the manual lists as missing"),
    "flower/utils/broker.py": (6, "the broker page"),
    "flower/views/__init__.py": (1, "the broker page"),
    "kombu/connection.py": (7, "choice of the transport"),
}


def test_every_place_that_tests_the_name_of_the_transport_is_reviewed():
    """After an upgrade, check whether Trimaran needs the feature that a new place guards."""
    found = {}
    for package in ("celery", "kombu", "flower"):
        root = Path(import_module(package).__file__).parent
        for path in root.rglob("*.py"):
            name = path.relative_to(root.parent).as_posix()
            if not re.match(r"celery/backends/(?!rpc|base|async)|kombu/transport/(?!virtual)", name):
                found[name] = sum(bool(NAME_TEST.search(line)) for line in path.read_text("utf-8").splitlines())
    assert {name: count for name, count in found.items() if count} == {name: each[0] for name, each in REVIEWED.items()}
