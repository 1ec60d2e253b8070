"""HTTPS on the node's own port: the server certificate and the TLS listener."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from trimaran.cluster.network.sockets import Listener
from trimaran.cluster.network.tls import TlsError, WatchedCertificates, load_certificate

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
        self._hosts: set[str] = set()
        self._lost_hosts: dict[str, float] = {}
        """Host names that a replacement of the certificate has dropped, and when."""
        super().__init__((cert, key), "replace the files: no restart is needed", wall_s)

    def _load(self) -> float:
        from cryptography import x509  # slow to import

        cert, key = self._paths
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        load_certificate(context, cert, key)
        try:
            first = x509.load_pem_x509_certificates(Path(cert).read_bytes())[0]
        except (OSError, ValueError) as error:  # the file may be in the middle of being replaced
            raise TlsError(f"{cert} cannot be read: {error}") from error
        self._context = context
        listed = [each.value for each in first.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
        hosts = {str(name.value) for names in listed for name in names}
        lost = self._lost_hosts | dict.fromkeys(self._hosts, self._wall_s())
        self._hosts, self._lost_hosts = hosts, {host: at_s for host, at_s in lost.items() if host not in hosts}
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


class HttpsPort(Listener):
    """A listener that passes each connection to `make` after the TLS handshake.

    `handshake_s` limits the handshake. `unread_s` limits how long a closing connection waits for the client to read.
    """

    def __init__(
        self, make: Callable[[], asyncio.Protocol], certificate: Certificate, *, handshake_s: float, unread_s: float
    ) -> None:
        super().__init__(HANDSHAKES_MAX)
        self._make, self._certificate = make, certificate
        self._options = {"ssl_handshake_timeout": handshake_s, "ssl_shutdown_timeout": unread_s}

    async def _identify(self, accepted: socket.socket, address: str) -> None:
        with suppress(OSError, TimeoutError):  # the client does not speak TLS, or does not trust the certificate
            await asyncio.get_running_loop().connect_accepted_socket(
                self._make, accepted, ssl=self._certificate.server_context(), **self._options
            )
