"""The exit codes and JSON fields of commands, as a sample of them gives these on an empty cluster."""

import contextlib
import io
import json
import os
import tempfile
from pathlib import Path
from unittest import mock

from trimaran.cli.main import run
from trimaran.testing import InMemoryCluster

COMMANDS = """
queues create: shell --set attempts_max=1
queues create: shell --set attempts_max=1 --set lease_ms=600000
queues create: shell
queues create: inbox
queues set: inbox lease_ms=60000
send: shell first --key k --priority 2 --attribute size=large
send: shell second
send: missing third
send: shell fourth --priority high
queues list:
queues show: shell
message list: shell
message show: shell 1
message why: shell 1
find: k
receive: shell
receive: shell --ack
receive: inbox
message delete: shell 99
topics create: shell
topics subscribe: shell everything inbox
topics publish: shell hello
topics list:
topics show: shell
schedules set: yearly inbox hello --cron @yearly
schedules list:
schedules show: yearly
redrive reasons: shell
diff: queues.toml
apply: queues.toml
queues purge: inbox --yes
queues delete: inbox --yes
cluster:
cluster upgrade:
doctor:
keys create: --role admin
keys list:
"""
"""Each command, and its arguments. A line may be changed only just before a release is frozen."""


def names():
    with (
        InMemoryCluster(grants=["admin:*"]) as client,
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
        mock.patch.dict(os.environ, TRIMARAN_URL=client.url, TRIMARAN_KEY=client.application_key),
    ):
        Path("queues.toml").write_text("[queues.declared]\n")
        return [found for line in COMMANDS.strip().splitlines() for found in _outputs(*line.split(":"))]


def _outputs(command, arguments):
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(io.StringIO()):
        code = run([*command.split(), *arguments.split(), "--json"])
    yield f"trimaran {command}", {f"exit code of `{command}{arguments}`": code}
    for line in output.getvalue().splitlines() if code in (0, 5) else ():
        yield from _fields(f"trimaran {command} --json ", json.loads(line))


def _fields(path, value):
    if isinstance(value, dict):
        for name, member in value.items():
            yield f"{path}.{name}", {"shown as": name}
            yield from _fields(f"{path}.{name}", member)
    elif isinstance(value, list):
        for item in value:
            yield from _fields(f"{path}[]", item)
