"""Habits from other command lines: help, completion, suggestions, common verbs, and output for scripts."""

import json
import subprocess
import sys
from inspect import Parameter, signature

import pytest
from cyclopts import Token

from tests.api.validated_requests import ask
from tests.cli.test_message import node, trimaran
from trimaran import __version__
from trimaran.cli.main import _app, command_first, installed_app, run
from trimaran.cluster.problems.catalogue import advise

__all__ = ["node", "trimaran"]

RESOURCE_VERBS = {
    **dict.fromkeys(("queues", "schedules", "push", "keys"), "list ls show create set delete"),
    **dict.fromkeys(("quotas", "producers", "consumers"), "list ls create set delete"),
    "topics": "list ls show create delete",
    "message": "list ls show set delete",
    **dict.fromkeys(("workflows", "redrive", "cluster", "shards"), "list ls show"),
}


def groups(app, path=()):
    if names := [name for name in app if not name.startswith("-") and app[name].show]:
        yield path, app, names
        for name in names:
            yield from groups(app[name], (*path, name))


def test_every_group_suggests_a_subcommand_for_a_typo(capsys):
    for path, _, names in groups(_app(False)):
        assert run([*path, names[0] + "x", "--every", "1m"]) == 2
        assert f'Did you mean "{names[0]}"' in capsys.readouterr().err


def test_no_group_takes_a_name_in_the_place_of_a_verb_or_documents_a_synonym():
    for path, app, names in groups(_app(False)):
        parameters = signature(app.default_command).parameters.values() if app.default_command else ()
        assert all(each.kind is Parameter.KEYWORD_ONLY for each in parameters), path
        assert not {"get", "put", "change", "edit", "update", "rm"}.intersection(names), path


def test_common_verbs_work_in_every_group_of_resources():
    for group, verbs in RESOURCE_VERBS.items():
        for verb in verbs.split():
            assert _app(False)[group][command_first([group, verb])[1]].show
    assert run(["message", "create", "q", "1", "--priority", "1", "--url", "127.0.0.1:1"]) == 2


@pytest.mark.parametrize("line", ["send help version", "queues create ls", "find help", "send q -- --url x"])
def test_verbs_stay_names_after_a_command(line):
    assert command_first(line.split()) == line.split()


async def test_help_and_version_are_commands(node, trimaran):
    for words in ((), ("cluster", "upgrade", "finish"), ("queues", "ls")):
        assert await trimaran("help", *words) == await trimaran(*words, "--help")
    assert (await trimaran("help", "queues", "craete"))[0] == 2
    assert "Usage" in (await trimaran("help", "--", "send", "jobs", "--"))[1]
    assert await trimaran("version") == await trimaran("--version") == (0, f"{__version__}\n", "")


async def test_url_may_precede_the_command(node, trimaran, monkeypatch):
    monkeypatch.setenv("TRIMARAN_URL", "127.0.0.1:1")
    for line in ("--url {} queues", "queues --url={} ls", "--url {} send jobs --delay 5ms -- --tsv"):
        assert "jobs" in (await trimaran(*line.format(f"127.0.0.1:{node.port}").split()))[1]


def test_completion_works_in_bash(capsys):
    assert run(["completion", "bash"]) == 0
    script = capsys.readouterr().out
    expected = {"que": "queues", "message sh": "show", "receive q --fo": "--follow", "message list --state l": "leased"}
    for line in expected:
        script += f"COMP_WORDS=(trimaran {line}); COMP_CWORD={len(line.split())}; _trimaran; echo ${{COMPREPLY[*]}}\n"
    done = subprocess.run(["bash"], input=script, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == list(expected.values())


def test_completion_omits_commands_that_lack_their_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "trimaran.cli.serve", None)
    assert {"serve", "send"}.intersection(installed_app()) == {"send"}


async def test_settings_have_the_names_of_definitions_files(node, trimaran, monkeypatch):
    assert (await trimaran("queues", "set", "jobs", "lease=1m", 'rate={"messages": 5, "per": "2m"}'))[0] == 0
    code, _, error = await trimaran("queues", "set", "jobs", "retention=86400")
    assert (code, "needs a unit" in error) == (2, True)
    assert "settings.lease_ms 60,000" in " ".join((await trimaran("queues", "show", "jobs"))[1].split())
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    shown = " ".join((await trimaran("queues", "show", "jobs"))[1].split())
    assert all(text in shown for text in ("settings.lease 1m", "settings.retention 0", '"per": "2m"'))


async def test_tsv_has_only_rows(trimaran):
    assert "\nsettings.lease_ms\t30000\n" in (await trimaran("--tsv", "queues", "show", "jobs"))[1]
    for group in ("topics", "schedules", "push", "quotas"):
        assert await trimaran(group, "--tsv") == (0, "", "")
        assert f"trimaran {group}" in (await trimaran(group))[1]


@pytest.mark.parametrize("line", ["queues delete nope --yes", "topics delete nope", "push delete jobs"])
async def test_deletion_of_a_missing_resource_does_not_advise_creating_it(trimaran, line):
    code, _, error = await trimaran(*line.split())
    assert (code, error.splitlines()[-1]) == (1, f"Check the name: trimaran {line.split()[0]} list.")


async def test_message_list_selects_a_state(node, trimaran):
    await ask(node, "POST", "/v1/queues/jobs/messages", {"messages": [{"body": "x"}] * 60})
    await trimaran("receive", "jobs", "--max", "2")
    listing = ("message", "list", "jobs", "--json", "--max", "99")
    lines = (await trimaran(*listing))[1].splitlines()
    for state in ("ready", "leased", "dead"):
        expected = [line for line in lines if json.loads(line)["state"] == state]
        assert (await trimaran(*listing, "--state", state))[1].splitlines() == expected


async def test_receive_prints_bare_bodies_and_escapes_them_in_a_terminal(trimaran, monkeypatch):
    await trimaran("send", "jobs", "--file", "-", stdin=b"a\nb\nc\x1b\nd\x1b")
    assert (await trimaran("receive", "jobs", "--body"))[1] == "a"
    assert (await trimaran("receive", "jobs", "--body", "--max", "2"))[1] == "b\nc\x1b\n"
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert (await trimaran("receive", "jobs", "--body"))[1] == "d\\x1b\n"


@pytest.mark.parametrize(("flags", "printed"), [((), "a\n"), (("--ack",), "a\nb\n")])
async def test_receive_takes_several_messages_of_a_fifo_group_only_if_it_acks_them(trimaran, flags, printed):
    await trimaran("queues", "create", "line", "--set", "fifo=true")
    await trimaran("send", "line", "--group", "g", "--file", "-", stdin=b"a\nb")
    assert (await trimaran("receive", "line", "--body", "--max", "9", *flags))[1] == printed


async def test_mistyped_setting_gets_a_suggestion(trimaran):
    code, _, error = await trimaran("queues", "set", "jobs", "leas=1m")
    assert (code, "did you mean lease?" in error.lower()) == (1, True)


async def test_unknown_route_suggests_an_upgrade(trimaran, monkeypatch):
    monkeypatch.setattr("trimaran.cli.message._path", lambda *_: "/v1/from-a-later-release")
    assert "newer release" in (await trimaran("message", "release", "jobs", "1"))[2]


def commands(app, path=()):
    if app.default_command is not None:
        yield path, app
    for name in app:
        if not name.startswith("-") and app[name].show:
            yield from commands(app[name], (*path, name))


def test_every_default_in_help_means_the_same_when_it_is_typed():
    checked = []
    for path, command in commands(_app(False)):
        arguments = command.assemble_argument_collection(default_parameter=_app(False).default_parameter)
        for argument in arguments:
            default, show = argument.field_info.default, argument.show_default
            if not argument.show or not callable(show) or argument.required or (shown := show(default)) is None:
                continue
            argument.append(Token(keyword=argument.name, value=shown, source="cli"))
            typed = argument.convert_and_validate()
            assert typed == default, f"{' '.join(path)} {argument.name} shows {shown}"
            checked.append((*path, argument.name))
    assert {("work", "--grace"), ("receive", "--url")} <= set(checked)


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("queues show jbos", "jobs"),
        ("queues delete Jobs --yes", "jobs"),
        ("send job hello", "jobs"),
        ("consumers live job", "jobs"),
        ("topics subscribe events audit job", "jobs"),
        ("topics show event", "events"),
        ("topics unsubscribe events mial", "mail"),
        ("schedules show nighly", "nightly"),
        ("quotas delete shop*", "shop-*"),
        ("consumers unregister worker1", "worker-1"),
    ],
)
async def test_missing_name_suggests_a_similar_one_instead_of_creating_it(trimaran, line, name):
    for setup in (
        "topics create events",
        "topics subscribe events mail jobs",
        "schedules set nightly jobs x --every 1h",
        "quotas set shop-* --queues 5",
        "consumers register worker-1",
    ):
        assert (await trimaran(*setup.split()))[0] == 0, setup
    code, _, error = await trimaran(*line.split())
    assert (code, error.splitlines()[1:]) == (1, [f'Did you mean "{name}"?'])


async def test_missing_name_without_a_similar_one_keeps_its_advice(trimaran):
    assert "trimaran queues create billing" in (await trimaran("queues", "show", "billing"))[2]


async def test_empty_list_of_registered_consumers_mentions_the_live_ones(trimaran):
    assert "trimaran consumers live" in (await trimaran("consumers"))[1]


async def test_advice_works_for_a_name_that_looks_like_an_option(node, trimaran):
    create = (await trimaran("queues", "show", "--", "--help"))[2].splitlines()[-1].partition(": ")[2].rstrip(".")
    resume = advise("queue-waits", queue="--help", is_paused=True).command
    wake = advise("group-blocked", queue="--help", message_id=1, is_waiting=True).command
    assert (await trimaran(*create.split()[1:]))[1] == "queue --help is ready\n"
    await ask(node, "POST", "/v1/queues/--help/messages", {"body": "x", "delay_ms": 60_000})
    await ask(node, "POST", "/v1/queues/--help/pause", {})
    for command in (resume, wake):
        assert (await trimaran(*command.split()[1:]))[0] == 0
    assert (await trimaran("receive", "--body", "--", "--help"))[1] == "x"
