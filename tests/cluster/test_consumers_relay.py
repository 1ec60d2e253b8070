"""A replica collects the gateways' reports of their consumers."""

from unittest.mock import Mock

from tests.waiting import eventually
from trimaran.cluster.network import wire
from trimaran.cluster.replica_process import consumers


async def test_relay_responds_once_without_backups_and_frozen_or_oversized_reports(monkeypatch):
    monkeypatch.setattr(consumers, "WAIT_S", 0)
    monkeypatch.setattr(consumers, "RELAYED_MAX", 1)
    gateways = {
        name: Mock(peer=wire.Hello(7, "", 0, "gateway", name, is_backup=name == "backup"))
        for name in ("asking", "first", "excess", "frozen", "backup")
    }
    relay, asking = consumers.ConsumersRelay(), gateways["asking"]
    relay.ask(asking, wire.ConsumersRequest(9, {"q"}, {5: {1}}), set(gateways.values()))
    relayed = wire.control_request_decoder.decode(gateways["first"].send.call_args.args[1])
    process = wire.ClientProcess("a", 1)
    report = wire.ConsumersReport(relayed.number, [("q", "", process)], {(5, 1): process})
    for name in ("first", "excess"):
        relay.add(gateways[name], report)
    await eventually(lambda: asking.send.called)
    relay.add(gateways["frozen"], report)
    response = wire.control_response_decoder.decode(asking.send.call_args.args[1])
    assert (response.number, dict(response.reports)) == (9, {"first": report, "excess": None, "frozen": None})
    assert (asking.send.call_count, gateways["backup"].send.call_count) == (1, 0)
