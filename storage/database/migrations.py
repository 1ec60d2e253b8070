"""Formats: how the files of a store lie (`storage.database.disk_store`), and what the records in them are.

A store of another format is refused, and so is a state from a replica that has one. What a migration has to keep to:

* The same records in, the same bytes out: replicas compare the digests of their states.
* The log's entries stay as they are: they are the same bytes on every replica, and some are yet to be applied. So an
  operation only ever gains fields that have defaults.
"""

from __future__ import annotations

from trimaran.storage.base.disk import UnusableError

FORMAT = 3
"""Version of the files and of the records (`storage.records`)."""


class NewerFormatError(UnusableError):
    """The store was written by a newer release."""


class OlderFormatError(UnusableError):
    """The store was written by a release from which there is no way to this one."""


def check(found: int) -> None:
    """Check that this release knows format `found`. Raises `NewerFormatError`, `OlderFormatError`."""
    if found > FORMAT:
        raise NewerFormatError(
            f"the store has format {found}, this release knows formats up to {FORMAT}: "
            f"run the release that wrote it, or empty the directory and let the replica copy its peers"
        )
    if found < FORMAT:
        raise OlderFormatError(
            f"the store has format {found}, this release reads format {FORMAT}: "
            f"run a release between the two first, or empty the directory and let the replica copy its peers"
        )
