"""Finds the user who owns the other end of a loopback connection, by reading Linux's tables of TCP sockets."""

from __future__ import annotations

import asyncio
import os
import struct
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

_TABLES_FOLDER = "/proc/self/net"
_UID_COLUMN = 7
_INODE_COLUMN = 9


def peer_uid(transport: asyncio.BaseTransport | None) -> int | None:
    """Return the id of the user who owns the socket at the other end of a connection.

    Return None if no process in this network namespace has that socket open.
    """
    if transport is None or transport.is_closing():
        return None
    inode = os.fstat(transport.get_extra_info("socket").fileno()).st_ino
    return _find_owner(transport.get_extra_info("peername")[:2], transport.get_extra_info("sockname")[:2], inode)


@lru_cache(maxsize=1024)
def _find_owner(source: tuple[str, int], destination: tuple[str, int], _inode: int) -> int | None:
    """Return the user id that owns the socket from `source` to `destination`, or None.

    The result is cached for each connection. `_inode` is only part of the cache key: it distinguishes this connection
    from an earlier one with the same ports.
    """
    for table in ("tcp", "tcp6"):
        ends = f" {_format_address(*source, table)} {_format_address(*destination, table)} "
        with suppress(OSError), open(f"{_TABLES_FOLDER}/{table}") as rows:
            for columns in (row.split() for row in rows if ends in row):
                # Skip a socket that has already been closed. Linux lists such a socket with the inode 0, and may
                # wrongly list root as the owner.
                if columns[_INODE_COLUMN] != "0":
                    return int(columns[_UID_COLUMN])
    return None


def _format_address(host: str, port: int, table: str) -> str:
    """Format an address as it appears in the table `tcp` or `tcp6`. An IPv4 connection may be in either table."""
    address = ip_address(host)
    if table == "tcp6" and isinstance(address, IPv4Address):
        address = IPv6Address(f"::ffff:{address}")
    elif table == "tcp" and isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    words = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", address.packed))
    return f"{words}:{port:04X}"
