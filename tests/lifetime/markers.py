"""Plants a marker in each kind of user content, and searches the nodes' disks, the backups and the logs for them.

A run without encryption must find every marker, which proves that the search works. The markers in the endpoints of
push targets are sealed, so no run may find those.
"""

import asyncio
import os
import re
from contextlib import suppress
from pathlib import Path

from tests.lifetime.client import Client
from tests.lifetime.procedures.backups import DESTINATIONS
from tests.lifetime.push import SEALED
from tests.lifetime.violation import Violation

KINDS = {"body", "attribute", "result", "reason", "traceback", "schedule"}
QUEUE, SCHEDULE = "/v1/queues/markers", "/v1/schedules/markers"
_MARKER = re.compile(rb"confidential ([a-z]+)!")
_OTHER_SECRETS = SEALED | {
    "a body of the traffic": "Ahoi \N{ANCHOR}".encode(),
    "a storage key": b"trimaran-storage-key-",
    "a TLS key": b"-----BEGIN PRIVATE KEY",
    "an RSA key": bytes.fromhex("020100300d06092a864886f70d0101010500"),  # the start of PKCS #8
}


def _marker(kind: str) -> str:
    return f"confidential {kind}!"


async def plant(client: Client) -> None:
    """Leave a waiting message, an acked one with a result, a failed one, and a schedule."""
    await client.request("PUT", QUEUE, {})
    message = {"body": _marker("body"), "attributes": {"secret": _marker("attribute")}}
    await client.request("POST", f"{QUEUE}/messages", {"messages": [message] * 3})
    received = await client.request("POST", f"{QUEUE}/receive", {"max": 2})
    acked, failed = (each["receipt"] for each in received["messages"])
    await client.request("POST", f"{QUEUE}/ack", {"receipts": [acked], "notes": {acked: _marker("result")}})
    nack = {"receipts": [failed], "reason": _marker("reason"), "traceback": _marker("traceback")}
    await client.request("POST", f"{QUEUE}/nack", nack)
    schedule = {"every_ms": 86_400_000, "queue": "markers", "message": {"body": _marker("schedule")}}
    await client.request("PUT", SCHEDULE, schedule)


async def remove(client: Client) -> None:
    for path in (SCHEDULE, QUEUE):
        await client.request("DELETE", path, allowed=(404,))


def _search(paths: list[Path]) -> dict[str, str]:
    found = {}
    for path in paths:
        with suppress(OSError):  # it is a folder or a socket, or was deleted meanwhile
            data = path.read_bytes()
            found |= {kind.decode(): str(path) for kind in _MARKER.findall(data)}
            found |= {name: str(path) for name, text in _OTHER_SECRETS.items() if text in data}
    return found


async def check(client: Client) -> None:
    site = client.site
    await plant(client)
    folders = [DESTINATIONS, *(machine.disk.place for machine in site.members)]
    paths = [Path(root, name) for folder in folders for root, _, names in os.walk(folder) for name in names]
    found = await asyncio.to_thread(_search, [*paths, *site.logs.glob("*.log")])
    if unsealed := {name: path for name, path in found.items() if name in SEALED}:
        raise Violation(f"readable without the seal key: {unsealed}")
    if site.is_encrypted and found:
        raise Violation(f"readable in spite of encryption: {found}")
    if not site.is_encrypted and (missed := KINDS - found.keys()):
        raise Violation(f"the search of unencrypted files missed the markers {missed}")
