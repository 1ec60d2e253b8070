"""The parts of `make bench-versus` that run without the other systems."""

from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks.versus import __main__ as versus
from benchmarks.versus import nats, rabbitmq, stream
from benchmarks.versus.loads import LOADS, Figures
from benchmarks.versus.report import BEGIN, END, Found, drawing, tables, write_into
from benchmarks.versus.targets import RATIOS_MIN, verdicts
from tests.api.fake_client import gateway
from tests.api.validated_requests import ask


def figures(per_s: float) -> Figures:
    return Figures(
        per_s, p50_ms=2000 / per_s, p99_ms=9.0, cpu_us=100.0, written_bytes=4096.0, client_cores=0.1, other_cores=0.0
    )


@pytest.fixture
def found() -> Found:
    rates = {"Trimaran 1.0": (3000.0, 9000.0, 4000.0), "RabbitMQ 3.10.8": (2000.0, 2000.0)}
    return {
        system: {load.name: [figures(rate) for rate in rounds] for load in LOADS} for system, rounds in rates.items()
    }


def test_report_replaces_the_results_and_keeps_the_page_text(tmp_path: Path, found: Found) -> None:
    page = tmp_path / "performance.md"
    page.write_text(f"before\n{BEGIN}old\n{END}after\n")
    for _ in range(2):
        write_into(page, tables(found, LOADS), drawing(found, LOADS))
    text = page.read_text()
    assert text.startswith("before\n")
    assert text.endswith("after\n")
    assert "old" not in text
    assert text.count("| single sends, 64 connections | 4,000 (3,000–9,000) | 2,000 (2,000–2,000) |") == 1
    assert "| single sends, 64 connections | 3.00 × |" in text, "the median of rounds side by side"
    assert ElementTree.parse(tmp_path / "performance.svg").getroot().tag.endswith("svg")


def test_report_of_a_single_system_has_no_comparison(found: Found) -> None:
    del found["Trimaran 1.0"]
    assert "×" not in tables(found, LOADS)


def test_targets_compare_with_the_faster_of_rabbitmq_and_nats(found: Found) -> None:
    found["NATS 2.15"] = {load.name: [figures(6000.0)] * 2 for load in LOADS}
    found["Redis 7.0"] = {load.name: [figures(90_000.0)] * 2 for load in LOADS}
    lines = verdicts(found, [load for load in LOADS if load.is_target])
    assert len(lines) == len(RATIOS_MIN)
    assert "single sends, 1 connection: 1.00 (target: at least 0.8, met)" in lines
    assert "single sends, 512 connections: 1.00 (target: at least 1.2, missed)" in lines


@pytest.mark.parametrize("absent", ["Trimaran 1.0", "RabbitMQ 3.10.8"])
def test_targets_are_skipped_without_a_comparison(found: Found, absent: str) -> None:
    del found[absent]
    assert verdicts(found, LOADS) == []


@pytest.mark.parametrize(("failures", "expected"), [(2, [1, 2, 3]), (3, [1])])
async def test_rounds_stay_paired_if_a_system_fails(
    monkeypatch: pytest.MonkeyPatch, failures: int, expected: list[int]
) -> None:
    """The report pairs the systems' results by position, so no system may skip a round."""
    rounds, errors = [], [ConnectionError()] * failures

    async def measure(name: str, *_: object) -> tuple[str, dict[str, int]]:
        if name == "ours":
            rounds.append(len(rounds) + 1)
        elif rounds[-1] == 2 and errors:
            raise errors.pop()
        return name, {"load": rounds[-1]}

    monkeypatch.setattr(versus, "measure", measure)
    found = await versus.run(["ours", "peer"], [], 3, 60, 1, None)
    assert found == {"ours": {"load": [1, 2, 3]}, "peer": {"load": expected}}


def test_protocol_parsers_handle_fragmented_responses() -> None:
    of_nats, of_rabbitmq = nats.Connection(), rabbitmq.Connection()
    deliver = rabbitmq.short(b"tag") + (7).to_bytes(8, "big") + b"\0" + rabbitmq.short(b"") + rabbitmq.short(b"q")
    pushed = rabbitmq.call(rabbitmq.DELIVER, deliver) + rabbitmq.frame(rabbitmq.BODY, 1, b"a\r\nbody")
    for byte in b"MSG _INBOX.1.m 2 $JS.ACK.q.1 7\r\na\r\nbody\r\n" * 2:
        of_nats.data_received(bytes([byte]))
    for byte in pushed * 2:
        of_rabbitmq.data_received(bytes([byte]))
    assert of_nats._messages == [(b"$JS.ACK.q.1", b"a\r\nbody")] * 2
    assert of_rabbitmq._messages == [b"a\r\nbody"] * 2


async def test_stream_connection_sends_receives_and_renews_its_credit() -> None:
    async with gateway() as node:
        await ask(node, "PUT", "/v1/queues/q", {})
        connection = await stream.Connection.open(node.port)
        await connection.greet()
        bodies = [b"a", b"b" * 200, b"c" * 70_000]
        await connection.send(bodies)
        for body in bodies:
            assert await connection.receive(1) == [body]
            await connection.ack()
        connection.close()
