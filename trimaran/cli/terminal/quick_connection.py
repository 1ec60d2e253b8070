"""Lets a command send a few requests without importing aiohttp, which would take longer than the requests."""

import ssl
import string
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection, RemoteDisconnected
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from trimaran.client.transport import attempts
from trimaran.client.transport.attempts import PIECE_BYTES, Request, RetryableError, connection_failure
from trimaran.client.transport.settings import Settings, basic


class QuickConnection:
    """A blocking transport that opens a connection for each attempt."""

    unsupported = frozenset[str]()

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def send(self, url: str, request: Request) -> Any:
        """Make one attempt, and block until it ends."""
        parts = urlsplit(url)
        key, _, address = parts.netloc.rpartition("@")
        path = quote(unquote(parts.path)) + quote(request.path, safe=string.punctuation)
        data = request.data or b""
        headers = self._settings.headers | request.headers | {"Content-Length": str(len(data))}
        if key:
            headers["Authorization"] = basic(unquote(key))
        # Send in pieces, because the socket's timeout applies to each piece.
        pieces = (data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES))
        with closing(self._connect(parts.scheme, address)) as connection:
            connection.sock.settimeout(request.timeout_s)
            attempts.limit_unsent(connection.sock)
            try:
                with suppress(ConnectionError, ssl.SSLEOFError):  # A node rejects an oversized request unread.
                    connection.request(request.method, path, pieces, headers)
                with connection.getresponse() as response:
                    body = response.read()
            except RemoteDisconnected as error:
                raise connection_failure(EOFError()) from error
            except OSError as error:
                raise connection_failure(error) from error
            except HTTPException as error:
                raise RetryableError(f"invalid HTTP response: {type(error).__name__}", is_unknown=True) from error
        fields = {name.lower(): value for name, value in response.getheaders()}
        return attempts.interpret(url, request, response.status, fields, body)

    def _connect(self, scheme: str, address: str) -> HTTPConnection:
        try:
            connection = (
                HTTPSConnection(address, timeout=attempts.CONNECT_TIMEOUT_S, context=self._settings.tls_context())
                if scheme == "https"
                else HTTPConnection(address, timeout=attempts.CONNECT_TIMEOUT_S)
            )
            connection.connect()
        except (OSError, UnicodeError, HTTPException) as error:
            raise connection_failure(error, is_connecting=True, has_ca_file=bool(self._settings.ca_file)) from error
        return connection
