"""TLS between nodes: their certificates, how they are checked, and how changed files are taken up.

Both ends of a connection show a certificate that an authority in `ca` has signed. A certificate speaks for the one node
that is its subject's common name, letter by letter; other names in it mean nothing here. The files are looked at when a
connection is made and every now and then, so that they can be replaced without a restart: connections that exist go on,
and new ones use the new files. New files that do not work are reported in the log, and the old ones stay in use.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn

import msgspec
import structlog

EXPIRES_SOON_S = 30 * 86400.0
"""Time before a certificate's end at which warnings begin: it leaves a month's round of maintenance."""
REMIND_S = 86400.0
"""Between two reminders of it."""
REFRESH_S = 5.0
"""Pause between two looks at the files when nobody connects."""
UNKNOWN_AUTHORITY = "have both nodes the same authority, or else seal key?"
"""Ends the reason why a connection failed, if the peer's certificate is from an authority that is not trusted."""
_FLIGHTS = 4
"""A handshake is over after so many turns of both sides, or never."""

_log = structlog.get_logger()


class TlsError(Exception):
    """A node's certificates cannot be used. The message says which and why, for the operator."""


class TlsFiles(msgspec.Struct, frozen=True):
    """Paths of PEM files: the authorities that are believed, this node's certificate (and its chain), and its key."""

    ca: str
    cert: str
    key: str


class _Loaded(NamedTuple):
    server_context: ssl.SSLContext
    client_context: ssl.SSLContext
    expires_s: float


class WatchedCertificates(ABC):
    """Certificate files in use by one process, read again when they change. What does not work is not taken up."""

    expired = ""
    """The consequence of an expired certificate, for the warning."""

    def __init__(self, paths: Sequence[str], remedy: str, wall_s: Callable[[], float]) -> None:
        """The first of `paths` is the certificate, the second its key; `remedy` is how to get others."""
        self._paths, self.remedy, self._wall_s = paths, remedy, wall_s
        self._reminded_s: float | None = None
        self._cause = ""
        self._seen = self._state()
        self._expires_s = self._load()
        self._check_key()

    @abstractmethod
    def _load(self) -> float:
        """Take up what the files hold, or nothing. Returns when the certificate ends. Raises `TlsError`."""

    def refresh(self) -> None:
        """Take up the files if they have changed, and say so; remind of the certificate's end when it is near."""
        seen = self._state()
        if seen != self._seen:
            # Whoever replaces files does so one after the other: what does not fit yet is tried at the next change.
            self._seen = seen
            try:
                self._expires_s = self._load()
            except TlsError as error:
                self._cause = str(error)
                _log.error("new certificates cannot be used, the old ones stay in use", cause=self._cause)
            else:
                self._reminded_s, self._cause = None, ""
                _log.info("certificates read again", cert=self._paths[0], expires=_date(self._expires_s))
                self._check_key()
        self._remind()

    async def watch(self) -> None:
        """Look at the files every now and then: whoever has replaced them wants to read that it worked."""
        while True:
            self.refresh()
            await asyncio.sleep(REFRESH_S)

    def warnings(self) -> list[str]:
        """Return warnings about the files and the certificate's end, in sentences; none while all is well."""
        found = [f"new certificates cannot be used, the old ones stay in use: {self._cause}"] if self._cause else []
        left_s, when = self._expires_s - self._wall_s(), _date(self._expires_s)
        if left_s <= 0:
            found.append(f"the certificate {self._paths[0]} has expired on {when}: {self.expired}")
        elif left_s <= EXPIRES_SOON_S:
            found.append(f"the certificate {self._paths[0]} expires in {int(left_s / 86400)} days, on {when}")
        return found

    @property
    def is_expired(self) -> bool:
        """Whether the certificate in use is good no more."""
        return self._expires_s <= self._wall_s()

    def _check_key(self) -> None:
        warn_if_world_readable(self._paths[1])

    def _remind(self) -> None:
        now_s = self._wall_s()
        if self._expires_s - now_s > EXPIRES_SOON_S:
            return
        if self._reminded_s is None or now_s - self._reminded_s > REMIND_S:
            self._reminded_s = now_s
            _log.warning(self.warnings()[-1], remedy=self.remedy)

    def _state(self) -> tuple[object, ...]:
        """Return a value that differs once a file was replaced or changed."""

        def one(path: str) -> object:
            try:
                state = os.stat(path)
            except OSError as error:
                return error.errno
            return state.st_ino, state.st_mtime_ns, state.st_size

        return tuple(map(one, self._paths))


class Tls(WatchedCertificates):
    """One node's certificates, in use by one process. Raises `TlsError` when they cannot be used from the start."""

    expired = "this node can make no new connections to others"

    def __init__(self, files: TlsFiles, node: str, wall_s: Callable[[], float] = time.time) -> None:
        self._files, self._node = files, node
        super().__init__((files.cert, files.key, files.ca), f"trimaran certs issue {node} --replace", wall_s)

    def _load(self) -> float:
        self._loaded = _load(self._files, self._node)
        return self._loaded.expires_s

    def server_context(self) -> ssl.SSLContext:
        """Return the context for a connection that another node has dialled."""
        self.refresh()
        return self._loaded.server_context

    def client_context(self) -> ssl.SSLContext:
        """Return the context for a connection that this node dials."""
        self.refresh()
        return self._loaded.client_context


def warn_if_world_readable(key: str) -> None:
    """Warn if everybody may read a key that should be secret."""
    with suppress(OSError):
        if os.stat(key).st_mode & 0o004:
            _log.warning("everybody on this machine may read the node's key", key=key, remedy=f"chmod 600 {key}")


def certified_name(certificate: Mapping[str, Any]) -> str:
    """The node that a verified certificate (as `ssl` decodes it) speaks for; empty if that is not clear."""
    names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    return names[0] if len(names) == 1 else ""


def describe_error(error: BaseException) -> str:
    """Return the reason why a connection failed, in words for an operator."""
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = f"; {UNKNOWN_AUTHORITY}" if error.verify_code in (19, 20) else ""
        return f"its certificate is not accepted: {error.verify_message}{hint}"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed: {(error.reason or str(error)).replace('_', ' ').lower()}"
    return str(error) or ("it closed the connection" if isinstance(error, ConnectionError) else "no answer")


def _load(files: TlsFiles, node: str) -> _Loaded:
    server_context, client_context = _context(ssl.PROTOCOL_TLS_SERVER, files), _context(ssl.PROTOCOL_TLS_CLIENT, files)
    # Whoever comes back with a ticket would not be asked for a certificate again, and might have lost it meanwhile.
    server_context.num_tickets = 0
    shown = _rehearse(server_context, client_context, files)
    name = certified_name(shown)
    if name != node:
        raise TlsError(f"{files.cert} is the certificate of {name or 'nobody'}, but this is node {node}")
    return _Loaded(server_context, client_context, ssl.cert_time_to_seconds(shown["notAfter"]))


def _context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # nodes have names wherever they are: see `certified_name`
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(files.ca)
    except ssl.SSLError as error:
        raise TlsError(f"{files.ca} holds no certificate in PEM form") from error
    except OSError as error:
        raise TlsError(f"{files.ca} cannot be read: {error.strerror}") from error
    load_certificate(context, files.cert, files.key)
    return context


def load_certificate(context: ssl.SSLContext, cert: str, key: str) -> None:
    """Have `context` show the certificate in these files. Raises `TlsError`."""
    for path in (cert, key):
        try:
            open(path, "rb").close()
        except OSError as error:
            raise TlsError(f"{path} cannot be read: {error.strerror}") from error

    def locked() -> NoReturn:
        raise TlsError(f"{key} is locked with a password: a node has nobody to ask for it")

    try:
        context.load_cert_chain(cert, key, password=locked)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise TlsError(f"{key} is not the key of the certificate in {cert}") from error
        raise TlsError(f"{cert} or {key} is not in PEM form") from error


def _rehearse(server_context: ssl.SSLContext, client_context: ssl.SSLContext, files: TlsFiles) -> dict[str, Any]:
    """Have the files shake hands with themselves, so that what is wrong shows here and not at the other nodes.

    Returns the certificate as `ssl` decodes it.
    """
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context.wrap_bio(there, back, server_side=True)
    client = client_context.wrap_bio(back, there)
    try:
        for side in (client, server) * _FLIGHTS:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        shown = server.getpeercert()
    except ssl.SSLCertVerificationError as error:
        raise TlsError(f"{files.cert} is not accepted with {files.ca}: {error.verify_message}") from error
    except (ssl.SSLError, ValueError) as error:
        raise TlsError(f"{files.cert} cannot be used: {error}") from error
    return shown or {}


def _date(at_s: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(at_s))
