"""The command lines and settings of 4dba0a8 still work, and help does not show them."""

from __future__ import annotations

import json

import pytest

from tests.api.fake_client import START_MS
from tests.api.validated_requests import ask
from tests.cli.test_message import node, trimaran
from trimaran.api.http.times import timestamp
from trimaran.api.input.values import parse_duration_ms
from trimaran.cli.main import _app, run
from trimaran.cli.terminal.legacy_flags import LEGACY_FLAGS, translate
from trimaran.node.config import LEGACY_SETTINGS, ConfigError, flag
from trimaran.node.config_loading import RENAMED_SETTINGS, load

pytestmark = pytest.mark.slow

__all__ = ["node", "trimaran"]


async def counts(node):
    queue = await ask(node, "GET", "/v1/queues/jobs")
    return queue["ready"], queue["leased"], queue["delayed"]


async def settings(node, queue="jobs"):
    return (await ask(node, "GET", f"/v1/queues/{queue}"))["settings"]


async def leased_receipt(trimaran):
    await trimaran("send", "jobs", "x")
    return json.loads((await trimaran("receive", "jobs", "--json"))[1])["receipt"]


async def waits_until(node):
    (reason,) = (await ask(node, "GET", "/v1/queues/jobs/messages/1/why"))["reasons"]
    return reason["until"]


@pytest.mark.parametrize("flags", [("--delay-ms", "60000"), ("--delay-ms=60000",)])
async def test_nack_delay_ms_delays_the_message(node, trimaran, flags):
    assert (await trimaran("nack", "jobs", await leased_receipt(trimaran), *flags))[0] == 0
    assert await counts(node) == (0, 0, 1)
    assert await waits_until(node) == timestamp(START_MS + 60_000)


@pytest.mark.parametrize("flags", [("--delay-ms",), ("--delay-ms", "1m"), ("--delay-ms=-1",), ("--delay-ms", "inf")])
async def test_nack_delay_ms_without_a_number_nacks_nothing(node, trimaran, flags):
    code, _, error = await trimaran("nack", "jobs", await leased_receipt(trimaran), *flags)
    assert (code, "--delay-ms" in error) == (2, True)
    assert await counts(node) == (0, 1, 0)


async def test_extend_lease_ms_extends_the_lease(node, trimaran):
    assert (await trimaran("extend", "jobs", await leased_receipt(trimaran), "--lease-ms", "600000"))[0] == 0
    assert await waits_until(node) == timestamp(START_MS + 600_000)


async def test_send_and_change_take_delay_ms_and_ttl_ms(node, trimaran):
    assert (await trimaran("send", "jobs", "--delay-ms", "5000", "--ttl-ms", "70000", "x"))[0] == 0
    assert await waits_until(node) == timestamp(START_MS + 5000)
    assert (await ask(node, "GET", "/v1/queues/jobs/messages/1"))["expires"] == timestamp(START_MS + 5000 + 70_000)
    assert (await trimaran("message", "change", "jobs", "1", "--delay-ms", "9000", "--ttl-ms", "80000"))[0] == 0
    assert await waits_until(node) == timestamp(START_MS + 9000)
    assert (await ask(node, "GET", "/v1/queues/jobs/messages/1"))["expires"] == timestamp(START_MS + 9000 + 80_000)


async def test_legacy_flag_after_double_dash_is_a_body(node, trimaran):
    assert (await trimaran("send", "jobs", "--", "--delay-ms=5"))[0] == 0
    assert (await ask(node, "GET", "/v1/queues/jobs/messages/1"))["body"] == "--delay-ms=5"


async def test_schedules_put_takes_every_ms(node, trimaran):
    assert (await trimaran("schedules", "put", "tick", "jobs", "x", "--every-ms", "90000"))[0] == 0
    assert (await ask(node, "GET", "/v1/schedules/tick"))["every_ms"] == 90_000


@pytest.mark.parametrize("queue", ["new", "jobs"])
async def test_queues_create_takes_legacy_flags_for_new_and_existing_queues(node, trimaran, queue):
    flags = ("--lease-ms", "60000", "--retention-ms", "120000", "--body-bytes-max", "512")
    assert (await trimaran("queues", "create", queue, *flags))[0] == 0
    expected = {"lease_ms": 60_000, "retention_ms": 120_000, "body_bytes_max": 512}
    assert expected.items() <= (await settings(node, queue)).items()


async def test_queues_create_set_changes_only_the_named_settings_of_an_existing_queue(node, trimaran):
    await trimaran("queues", "set", "jobs", "lease_ms=5000")
    before = await settings(node)
    for changed in (True, False):
        code, output, error = await trimaran("queues", "create", "jobs", "--set", "attempts_max=3", "--json")
        assert (code, json.loads(output)["changed"], "attempts_max" in error) == (0, changed, changed)
        assert await settings(node) == before | {"attempts_max": 3}


@pytest.mark.parametrize(("text", "expected"), [(".5", 500), ("2.", 2000), ("1e-2", 10), ("+3", 3000), ("1_0", 10_000)])
def test_durations_take_seconds_in_any_float_notation(text, expected):
    assert parse_duration_ms(text) == expected


async def test_receive_waits_for_a_fraction_of_a_second(trimaran):
    await trimaran("send", "jobs", "x")
    assert (await trimaran("receive", "jobs", "--wait", ".5"))[0] == 0


def test_tls_switch_is_accepted(capsys):
    assert run(["local", "--tls", "--nodes", "2"]) == 2
    assert "a cluster has 1, 3, 5 or 7 nodes" in capsys.readouterr().err, "the command itself was reached"
    assert translate(["bench", "failover", "--tls", "-n", "1"]) == ["bench", "failover", "-n", "1"]


def test_legacy_settings_are_accepted_from_file_environment_and_flags(tmp_path, capsys):
    file = tmp_path / "node.toml"
    file.write_text('journal_keep_bytes = "256MiB"\n[tls]\ninsecure = true\n')
    assert load({}, {}, file).tls_insecure
    assert load({}, {"TRIMARAN_TLS_INSECURE": "true", "TRIMARAN_JOURNAL_KEEP_BYTES": "1048576"}).tls_insecure
    assert run(["serve", "--tls-insecure", "--journal-keep-bytes", "1GiB", "--node", "?"]) == 2
    assert "--node '?'" in capsys.readouterr().err, "the settings were read and checked"


def test_legacy_settings_are_not_suggested(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text("colour = 1\n")
    with pytest.raises(ConfigError, match="heartbeat_ms") as refused:
        load({}, {}, file)
    assert not [name for name in LEGACY_SETTINGS if name in str(refused.value)]


@pytest.mark.parametrize(("command", "flags"), [*LEGACY_FLAGS.items(), (("serve",), list(map(flag, LEGACY_SETTINGS)))])
def test_help_shows_no_legacy_flags(command, flags, capsys):
    assert run([*command, "--help"]) == 0
    shown = capsys.readouterr().out
    assert " ".join(command) in shown
    assert not [name for name in flags if name in shown]


@pytest.mark.parametrize(("old", "new"), RENAMED_SETTINGS.items())
def test_renamed_setting_keeps_its_former_name_in_flags_environment_and_file(old, new, tmp_path):
    file = tmp_path / "node.toml"
    file.write_text(f'{old} = "33MiB"')
    assert translate(["serve", flag(old), "33MiB"]) == ["serve", flag(new), "33MiB"]
    assert getattr(load({}, {f"TRIMARAN_{old.upper()}": "33MiB"}), new) == 33 << 20
    assert getattr(load({}, {}, file), new) == 33 << 20
    assert getattr(load({}, {f"TRIMARAN_{new.upper()}": "34MiB"}, file), new) == 34 << 20
    file.write_text(f'{old} = "33MiB"\n{new} = "34MiB"')
    with pytest.raises(ConfigError, match=f"{old} in .* is the former name of {new}"):
        load({}, {}, file)


@pytest.mark.parametrize(
    ("former", "argument", "value"),
    [
        ("nack q r --give-up", "dead_letter", True),
        ("quotas set a-* --parties=3", "registrations", 3),
        ("redrive start dead --of orders", "source", "orders"),
        ("consumers forget c", "client_id", "c"),
    ],
)
def test_renamed_flag_or_command_keeps_its_former_name(former, argument, value):
    _, bound, _ = _app(False).parse_args(translate(former.split()), exit_on_error=False)
    assert bound.arguments[argument] == value
