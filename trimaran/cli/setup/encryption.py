"""`trimaran encryption`: edits a file of storage keys, and shows which keys the nodes use."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from trimaran.api.responses import EncryptionOut, NodeEncryptionOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.files import UserPath
from trimaran.cli.terminal.output import (
    DEFAULT_URL,
    CommandError,
    Exit,
    Json,
    Url,
    print_json,
    print_line,
    print_table,
    printable,
)
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.base.key_file import StorageKeyError, read_keys, write_keys

HELP = """Create and rotate the keys that encrypt stored messages, and show which nodes use them.

```
trimaran encryption new-key storage.key
trimaran encryption status
```
"""

FIRST_REPORT_S = 3.0
"""How long to wait for all nodes' keys. A node that has just become ready takes about a second to report them."""
POLL_S = 0.2
"""Interval between the requests during that wait."""

encryption = App(name="encryption", help=HELP)

KeyFile = Annotated[UserPath, Parameter(help="The file of storage keys.")]


@encryption.command
def new_key(file: KeyFile, /, *, json: Json = False) -> int:
    """Create a key file, or add a new current key to an existing one. No key is removed.

    Copy the file to every node as its storage_key, and restart the nodes one at a time.

    ```
    trimaran encryption new-key storage.key
    ```
    """
    with _file_errors(file):
        key = StorageKey()
        older = read_keys(file) if os.path.lexists(file) else []
        write_keys(file, [key, *older])
    if json:
        print_json({"key_id": key.id, "older_key_ids": [each.id for each in older]})
        return Exit.DONE
    print_line(f"{'changed' if older else 'created'} {printable(str(file))}: its current key is {key.id}")
    print_line("Keep a copy apart from the data. If you lose every copy, only a backup brings the messages back.")
    if not older:
        print_line("Never copy it over a key file that is in use. For a rotation, run this command on that file.")
    print_line("Give it to every node as its storage_key, and restart the nodes one at a time.")
    return Exit.DONE


@encryption.command
def status(*, url: Url = DEFAULT_URL, json: Json = False) -> int:
    """Show each node's storage keys, and its next step.

    ```
    trimaran encryption status
    trimaran encryption status --json | jq -r .state
    ```

    Exit code 1: a node is behind, or its state is unknown.
    """
    found = _fetch(url)
    if json:
        print_json(found)
    elif found["key_id"] is None:
        print_line("Storage is not encrypted. To begin, run: trimaran encryption new-key storage.key")
    else:
        nodes = found["nodes"]
        print_table(("node", "state", "converted stores", "key file"), [_row(each, found["key_id"]) for each in nodes])
        for step in filter(None, (each["next_step"] for each in nodes)):
            print_line(printable(step))
        done = sum(each["state"] == "current" for each in nodes)
        print_line(f"{done} of {len(nodes)} nodes use only the key {printable(found['key_id'])}.")
        if found["state"] == "complete" and any(each["key_ids"][1:] for each in nodes):
            print_line("The older keys are no longer needed: trimaran encryption remove-old-keys FILE")
    return Exit.FAILED if found["state"] == "incomplete" else Exit.DONE


@encryption.command
def remove_old_keys(file: KeyFile, /, *, url: Url = DEFAULT_URL, json: Json = False) -> int:
    """Keep only the current key in a key file, after checking that no node needs another.

    Backups do not need the old keys. Earlier copies of a data directory, and snapshots of a disk, become unreadable.

    ```
    trimaran encryption remove-old-keys storage.key
    ```
    """
    found = _fetch(url)
    with _file_errors(file):
        key, *older = read_keys(file)
        if (found["state"], found["key_id"]) != ("complete", key.id):
            raise CommandError(
                f"not every node uses the key {key.id} yet, so nothing was removed: run trimaran encryption status"
            )
        write_keys(file, [key])
    if json:
        print_json({"key_id": key.id, "removed_key_ids": [each.id for each in older]})
    else:
        print_line(f"{printable(str(file))} has only the key {key.id}. Copy it to every node; none needs a restart.")
    return Exit.DONE


def _fetch(url: str) -> EncryptionOut:
    client = Client(url)
    deadline_s = time.monotonic() + FIRST_REPORT_S
    while True:
        found = client.request("GET", "/v1/cluster/encryption", returns=EncryptionOut)
        if time.monotonic() > deadline_s or all(each["state"] != "unknown" for each in found["nodes"]):
            return found
        time.sleep(POLL_S)


def _row(node: NodeEncryptionOut, key_id: str) -> tuple[str, str, str, str]:
    used = list(node["stores"].values())
    converted = f"{used.count(key_id)} of {len(used)}" if used else "-"
    return node["node"], node["state"], converted, " ".join(node["key_ids"]) or "-"


@contextmanager
def _file_errors(file: Path) -> Iterator[None]:
    try:
        yield
    except StorageKeyError as error:
        raise CommandError(printable(str(error))) from error
    except OSError as error:
        raise CommandError(printable(f"cannot write {file}: {error.strerror}; work on a copy elsewhere")) from error
