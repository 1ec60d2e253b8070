"""PEM files as editors and shells save them: in any Unicode encoding, and with any line ending."""

from __future__ import annotations

import ssl
from pathlib import Path

_NOT_TEXT = bytes([0, *range(128, 256)])


def as_ascii(content: bytes) -> bytes:
    """Convert text whose significant characters are ASCII, by dropping zero bytes and byte order marks.

    Unlike decoding, this also reads a bundle whose parts were saved in different encodings.
    """
    return content.translate(None, _NOT_TEXT).replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def context_trusting(ca_file: str | Path | None) -> ssl.SSLContext:
    """Return a client context that trusts the CAs in a file, or else the system's. Raises `OSError`."""
    if ca_file is not None:
        content = Path(ca_file).read_bytes()
        # `cadata` skips OpenSSL's TRUSTED CERTIFICATE blocks, and would mean the system's CAs if it were empty.
        if (text := as_ascii(content)) and b"BEGIN TRUSTED" not in content:
            return ssl.create_default_context(cadata=text.decode())
    return ssl.create_default_context(cafile=ca_file)
