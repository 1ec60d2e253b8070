"""Exclusive and auto-delete queues that several kombu connections use."""

import subprocess
import sys
from contextlib import suppress

import pytest
from amqp.exceptions import ResourceLocked
from kombu import Queue

from tests.client import test_kombu
from tests.client.test_kombu import queue_names
from tests.waiting import eventually_blocking

cluster = test_kombu.cluster
scenario = test_kombu.scenario
INBOX = Queue("inbox", exclusive=True)
SHARED = Queue("shared", auto_delete=True)


@pytest.fixture
def other(scenario, monkeypatch):
    monkeypatch.setattr("trimaran.adapters.kombu_topology.TAKEOVER_DELAY_S", 0.0)
    with scenario.connection.clone() as connection:
        yield connection


@pytest.mark.parametrize("stream", ["true", "false"])
def test_kombu_exclusive_queue_is_locked_while_its_owner_lives(scenario, other, monkeypatch, stream):
    monkeypatch.setenv("TRIMARAN_STREAM", stream)
    with scenario.connection.clone() as owner:
        INBOX(owner).declare()
        other.Producer().publish("x", routing_key="inbox")
        plain = Queue("inbox")(other)
        for call in (INBOX(other).declare, plain.declare, plain.get, plain.consume, plain.purge, plain.delete):
            with pytest.raises(ResourceLocked):
                call()
        other.release()
        INBOX(owner.channel()).declare()
        assert INBOX(owner).get().payload == "x"
    INBOX(scenario.connection).declare()


def test_kombu_exclusive_declaration_leaves_an_ordinary_queue_alone(scenario, other):
    scenario.send("inbox", "x")
    with pytest.raises(ResourceLocked):
        INBOX(other).declare()
    other.release()
    assert scenario.states("inbox") == ["ready"]


def run(cluster, statement):
    program = f"import kombu, os, sys, trimaran.kombu; connection = kombu.Connection(sys.argv[1]); {statement}"
    subprocess.run([sys.executable, "-c", program, cluster.url.replace("http", "trimaran")], check=True, timeout=60)


@pytest.mark.slow
def test_kombu_exclusive_queue_of_a_killed_owner_is_taken_over_empty(scenario, other, cluster):
    def take_over():
        with suppress(ResourceLocked):
            return INBOX(other).declare()

    run(cluster, "kombu.Queue('inbox', exclusive=True)(connection).declare(); os._exit(0)")
    other.Producer().publish("for the dead owner", routing_key="inbox")
    eventually_blocking(take_over)
    assert scenario.states("inbox") == []
    with pytest.raises(ResourceLocked):
        INBOX(scenario.connection).declare()


@pytest.mark.parametrize("place", ["connection", "channel", "consumer"])
def test_kombu_auto_delete_queue_is_deleted_after_its_last_consumer(scenario, other, place):
    channels = {"connection": other.channel, "channel": scenario.connection.channel}
    channel = channels[place]() if place in channels else scenario.connection.default_channel
    with scenario.consumer(SHARED):
        with channel.Consumer([SHARED], callbacks=[lambda *_: None]):
            pass
        other.Producer().publish("x", routing_key="shared")
        assert scenario.next().payload == "x"
    assert queue_names(scenario.client) == []


@pytest.mark.slow
def test_kombu_auto_delete_queue_outlasts_the_process_of_another_consumer(scenario, cluster):
    consume = "connection.Consumer(kombu.Queue('shared', auto_delete=True)).consume()"
    with scenario.consumer(SHARED):
        run(cluster, consume)
        assert queue_names(cluster) == ["shared"]
    run(cluster, consume)
    assert queue_names(cluster) == []
