"""A destination in S3 or a compatible service. This is the only module that imports `obstore` (the extra `s3`).

obstore takes the credentials, the region and the endpoint from the `AWS_*` environment variables.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta

from obstore.exceptions import AlreadyExistsError, BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import S3Store

from trimaran.cluster.backup.errors import BackupError, DestinationUnreachableError, PermanentError

TIMEOUT_S = 30.0
"""How long S3 may stay silent. A failed request is retried until twice that time has passed."""

SMALL_BYTES, TRANSFER_TIMEOUTS = 256 * 1024, 20
"""A transfer may take this many timeouts in all, which is enough for a usual object at 64 kbit/s. obstore cannot see
the progress of an upload, so only small ones time out sooner.
"""

_RETRIES_MAX = 10
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")


class Bucket:
    """Implements `Destination` under the prefix of a URL such as s3://bucket/prefix."""

    def __init__(self, url: str, timeout_s: float = TIMEOUT_S) -> None:
        """Raises `PermanentError` for a bad URL or configuration. Sends no request."""
        self.location = url.rstrip("/")
        bucket, _, prefix = self.location.removeprefix("s3:").removeprefix("//").partition("/")
        if not bucket:
            raise PermanentError(f"{url} names no bucket: write s3://BUCKET/PREFIX")
        endpoint = next(filter(None, map(os.environ.get, _ENDPOINT_VARIABLES)), "")
        if endpoint and not endpoint.startswith(("http://", "https://")):
            raise PermanentError(f"the S3 endpoint {endpoint} is not a URL: begin AWS_ENDPOINT_URL with https://")
        timeout = timedelta(seconds=timeout_s)

        def connect(silence: timedelta) -> S3Store:
            return S3Store(
                bucket,
                prefix=prefix or None,
                client_options={
                    "read_timeout": silence,
                    "timeout": TRANSFER_TIMEOUTS * timeout,
                    "allow_http": endpoint.startswith("http://"),
                },
                retry_config={
                    "max_retries": _RETRIES_MAX,
                    "retry_timeout": 2 * timeout,
                    "backoff": {"init_backoff": timeout / 300, "max_backoff": timeout / 3, "base": 2},
                },
            )

        try:
            self._store, self._upload_store = connect(timeout), connect(TRANSFER_TIMEOUTS * timeout)
        except (BaseError, ValueError) as error:
            raise PermanentError(f"{url} cannot be used: {_first_line(error)}; check it and AWS_*") from error

    @contextmanager
    def _explained(self, action: str, path: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError) as error:
            cause = f"cannot {action} {self.location}/{path}: {_first_line(error)}"
            if "NoSuchBucket" in str(error):
                raise BackupError(f"{cause}; create the bucket, or correct its name") from error
            if isinstance(error, PermissionDeniedError | UnauthenticatedError) or "403 Forbidden" in cause:
                raise BackupError(
                    f"{cause}; check the credentials, which must allow listing, reading, writing and deleting"
                ) from error
            if "TimedOut" in str(error):
                cause = f"cannot {action} {self.location}/{path}: S3 did not respond in time"
            raise DestinationUnreachableError(
                f"{cause}; check the service, the network, AWS_ENDPOINT_URL, AWS_REGION and the credentials"
            ) from error

    def _store_for(self, content: bytes) -> S3Store:
        return self._store if len(content) <= SMALL_BYTES else self._upload_store

    def put(self, path: str, content: bytes) -> None:
        """Store an object."""
        with self._explained("write", path):
            self._store_for(content).put(path, content, use_multipart=False)

    def create(self, path: str, content: bytes) -> bool:
        """Like `put`, but only if the path is free. A retry after a lost response also finds it taken."""
        with self._explained("write", path), suppress(AlreadyExistsError):
            self._store_for(content).put(path, content, mode="create", use_multipart=False)
            return True
        return False

    def get(self, path: str) -> memoryview | None:
        """Return an object's content, or None if it does not exist."""
        with self._explained("read", path), suppress(FileNotFoundError):
            return memoryview(self._store.get(path).bytes())
        return None

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size of each object in a folder, by path."""
        with self._explained("list", folder):
            return {each["path"]: each["size"] for page in self._store.list(folder) for each in page}

    def folders(self) -> list[str]:
        """Return the names of the top-level folders."""
        with self._explained("list", ""):
            return list(self._store.list_with_delimiter()["common_prefixes"])

    def delete(self, paths: Sequence[str]) -> None:
        """Delete objects. A missing object is not an error."""
        if paths:
            with self._explained("delete", paths[0]), suppress(FileNotFoundError):
                self._store.delete(list(paths))


def _first_line(error: BaseException) -> str:
    """Return an error's message without the debug dump that obstore appends."""
    return " ".join(str(error).partition("\n\nDebug source")[0].split())[:500]
