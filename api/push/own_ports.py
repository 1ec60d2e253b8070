"""Recognises the cluster's own ports, which a push request must not reach even if --push-allow covers their address."""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress
from ipaddress import ip_address

from trimaran.api.input.addresses import Address, AddressError
from trimaran.api.push.allow_list import IpAddress, unwrap
from trimaran.client.transport.resolver import Resolver
from trimaran.cluster.client.router import ShardRouter

REFRESH_S = 30.0
"""How long the resolved addresses of the nodes are used."""
RESOLVE_TIMEOUT_S = 2.0


class OwnPorts:
    """Every port that any node has used, at the address of any node and at every address of this machine."""

    def __init__(self, router: ShardRouter) -> None:
        self._router = router
        self._ports: set[int] = set()
        self._addresses: dict[str, set[IpAddress]] = {}
        self._expires_s = 0.0

    async def refresh(self) -> None:
        """Follow the changes of the members. A host that does not resolve keeps its previous addresses."""
        shard_0 = self._router.shard_0
        members = list[Address]()
        for member in shard_0.links.members:
            with suppress(AddressError):  # a single node has no address
                members.append(Address.parse(member.address))
        self._ports.update(
            (member.port for member in members),
            (checks.http_port for checks in shard_0.self_checks().values() if checks is not None),
            self._router.shard_map.replicas.values(),
        )
        hosts = sorted({member.host for member in members})
        if hosts != list(self._addresses) or time.monotonic() >= self._expires_s:
            self._addresses = dict(zip(hosts, await asyncio.gather(*map(self._resolve, hosts)), strict=True))
            self._expires_s = time.monotonic() + REFRESH_S

    def includes(self, address: IpAddress, port: int) -> bool:
        """Whether a connection to this address and port may reach a node."""
        if port not in self._ports:
            return False
        address = unwrap(address)
        return any(address in each for each in self._addresses.values()) or _is_on_this_machine(address)

    async def _resolve(self, host: str) -> set[IpAddress]:
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT_S):
                return {
                    unwrap(ip_address(each["host"])) for each in await Resolver().resolve(host, 0, socket.AF_UNSPEC)
                }
        except OSError:
            return self._addresses.get(host, set())


def _is_on_this_machine(address: IpAddress) -> bool:
    """The route to a local address has that address as its source. Connecting a UDP socket sends nothing."""
    if address.is_loopback:
        return True
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((str(address), 1))
        return ip_address(probe.getsockname()[0]) == address
    return False
