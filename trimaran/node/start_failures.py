"""The exit code of a failed start, which lets a service manager retry temporary failures but not invalid settings."""

from __future__ import annotations

import ssl

from trimaran.api.access.sealing import SealError
from trimaran.cluster.network.tls import TlsError
from trimaran.cluster.replica.identity import WrongNodeError
from trimaran.cluster.runtime.process import EXIT_INVALID_SETTINGS
from trimaran.node.config import ConfigError
from trimaran.storage.base.key_file import StorageKeyError

_NOT_YET_VALID = 9
"""OpenSSL's code for a certificate from the future. A machine that has just booted may not have set its clock."""


def exit_code(error: Exception) -> int:
    """Return 2 if the operator must change a setting or a file that it names, and otherwise 1.

    A port may become free, an address or a host name may appear, and the data directory may be mounted late.
    """
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError) and cause.verify_code == _NOT_YET_VALID:
        return 1
    is_invalid = isinstance(error, ConfigError | SealError | StorageKeyError | TlsError | WrongNodeError)
    return EXIT_INVALID_SETTINGS if is_invalid else 1
