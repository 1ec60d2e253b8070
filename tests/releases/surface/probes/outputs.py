"""Print the exit codes and JSON fields of commands that run against the node at $TRIMARAN_URL."""

import contextlib
import importlib
import io
import json
import os
import sys

cli = importlib.import_module(sys.argv[1])

COMMANDS = """
queues create shell --set attempts_max=1
queues create shell --set attempts_max=1 --set lease_ms=600000
queues create inbox
send shell first --key k --priority 2 --attribute size=large
send shell second
queues show shell
message list shell
message get shell 1
message why shell 1
receive shell
receive shell --ack
receive inbox
message cancel shell 99
topics create shell
topics subscribe shell everything inbox
topics publish shell hello
topics show shell
schedules put yearly inbox hello --cron @yearly
schedules show yearly
redrive reasons shell
keys create --role admin
"""


def fields(value, path=""):
    yield path
    if isinstance(value, dict):
        yield from (found for name, member in value.items() for found in fields(member, f"{path}.{name}"))
    elif isinstance(value, list):
        yield from (found for item in value for found in fields(item, f"{path}[]"))


surface = {}
for line in COMMANDS.strip().splitlines():
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = cli.run([*line.split(), "--json"])
    printed = [json.loads(text) for text in output.getvalue().splitlines()]
    surface[f"trimaran {line} --json"] = {"exit code": code, "provides": sorted({*fields(printed)})}
line = "serve --data unused --storage-key missing.key"
surface[f"trimaran {line}"] = {"exit code": cli.run(line.split())}
os.environ["TRIMARAN_KEY"] = "malformed"  # It is refused only if it is read.
surface["$TRIMARAN_KEY"] = {"exit code": cli.run(["keys", "list"])}
json.dump([surface], sys.stdout)
