"""HTTPS on the node's own port: the server certificate and the TLS listener."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from trimaran.client.pem import as_ascii
from trimaran.cluster.network.sockets import Listener
from trimaran.cluster.network.tls import Tls, TlsError, WatchedCertificates, load_certificate

if TYPE_CHECKING:
    from cryptography import x509

HANDSHAKES_MAX = 256
"""Most concurrent TLS handshakes. Each may use a 256 KiB read buffer, 64 MiB in total. A legitimate handshake takes a
few round trips, so at the limit a new one aborts the oldest.
"""
LOST_HOSTS_S = 3600.0
"""How long to warn that a new certificate lacks host names of its predecessor. The change may be intended."""


class Certificate(WatchedCertificates):
    """The certificate that a gateway presents to clients. Raises `TlsError` if it is unusable at startup."""

    expired = "clients refuse it"

    def __init__(self, cert: str, key: str, wall_s: Callable[[], float] = time.time) -> None:
        self._node: Tls | None = None
        self._is_serving = False
        self._hosts: set[str] = set()
        self._lost_hosts: dict[str, float] = {}
        """Host names that a replacement of the certificate has dropped, and when."""
        super().__init__((cert, key), "replace the files: no restart is needed", wall_s)
        self._is_serving = True

    def check_like_node(self, node: Tls) -> None:
        """Make replacements pass the checks between nodes too, whenever `node` has the same certificate file."""
        self._node = node
        if node.presents(self._paths[0]):
            # With the same remedy, the two findings about this file are equal, and are listed only once.
            self.remedy = node.remedy

    def _load(self) -> float:
        from cryptography import x509  # slow to import

        cert, key = self._paths
        if self._node is not None and self._node.presents(cert):
            self._node.check_files()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        load_certificate(context, cert, key)
        try:
            first, *chain = x509.load_pem_x509_certificates(as_ascii(Path(cert).read_bytes()))
            listed = [each.value for each in first.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
        except (OSError, ValueError, x509.DuplicateExtension) as error:
            # The file may be in the middle of being replaced.
            raise TlsError(f"{cert} cannot be read: {error}") from error
        # Only a replacement is rejected for a defect. At startup there is no better certificate to keep, and the
        # cluster needs the node's vote.
        if self._is_serving and (defect := _find_defect(first, chain, self._wall_s())):
            raise TlsError(f"{cert} {defect}")
        self._context = context
        hosts = {str(name.value) for names in listed for name in names}
        lost = self._lost_hosts | dict.fromkeys(self._hosts, self._wall_s())
        self._hosts = hosts
        self._lost_hosts = {host: at_s for host, at_s in lost.items() if host not in hosts}
        return first.not_valid_after_utc.timestamp()

    def warnings(self) -> list[str]:
        """Also warn if a new certificate has dropped host names."""
        lost = sorted(host for host, at_s in self._lost_hosts.items() if self._wall_s() - at_s < LOST_HOSTS_S)
        dropped = (
            f"the new certificate {self._paths[0]} lacks {', '.join(lost)}: clients that use these names refuse it"
        )
        return [*([dropped] if lost else []), *super().warnings()]

    def server_context(self) -> ssl.SSLContext:
        """Return the TLS context for a new connection. Existing connections keep their certificate."""
        self.refresh()
        return self._context


def _find_defect(certificate: x509.Certificate, chain: list[x509.Certificate], now_s: float) -> str | None:
    """Return why clients would refuse a certificate whichever CAs they trust, or None."""
    from cryptography import x509

    if certificate.not_valid_after_utc.timestamp() <= now_s:
        return f"has expired on {certificate.not_valid_after_utc:%Y-%m-%d}"
    if certificate.not_valid_before_utc.timestamp() > now_s:
        return f"is not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M:%S} UTC"
    issuers = [each for each in chain if each.subject == certificate.issuer]
    if issuers and all(each.not_valid_after_utc.timestamp() <= now_s for each in issuers):
        return "includes an expired certificate of its issuer"
    for each in certificate.extensions:
        if isinstance(each.value, x509.ExtendedKeyUsage) and x509.OID_SERVER_AUTH not in each.value:
            return "does not allow server authentication"
    return None


class HttpsPort(Listener):
    """A listener that passes each connection to `make` after the TLS handshake.

    `handshake_s` limits the handshake. `unread_s` limits how long a closing connection waits for the client to read.
    """

    def __init__(
        self, make: Callable[[], asyncio.Protocol], certificate: Certificate, *, handshake_s: float, unread_s: float
    ) -> None:
        super().__init__(HANDSHAKES_MAX)
        self._make = make
        self._certificate = certificate
        self._options = {"ssl_handshake_timeout": handshake_s, "ssl_shutdown_timeout": unread_s}

    async def _identify(self, accepted: socket.socket, address: str) -> None:
        with suppress(OSError, TimeoutError):  # the client does not speak TLS, or does not trust the certificate
            await asyncio.get_running_loop().connect_accepted_socket(
                self._make, accepted, ssl=self._certificate.server_context(), **self._options
            )
