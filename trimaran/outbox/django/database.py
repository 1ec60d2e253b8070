"""The relay's connection through Django."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from threading import RLock
from typing import Any

from django.db import Error, connections

from trimaran.outbox.database import CONNECTION_TIMEOUTS, check_dialect, database_error

HOW_TO_CREATE = "add 'trimaran.outbox.django' to INSTALLED_APPS, and run `manage.py migrate`"


class DjangoDatabase:
    """A `Database` with a connection of its own, so that it never joins a task's transaction."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._lock = RLock()
        self._connection = connection = connections.create_connection(alias)
        connection.inc_thread_sharing()
        self.dialect = check_dialect(connection.vendor)
        defaults = CONNECTION_TIMEOUTS if self.dialect == "postgresql" else {}
        options = defaults | connection.settings_dict["OPTIONS"]
        options.pop("pool", None)  # The relay would keep one of the tasks' connections forever.
        connection.settings_dict = connection.settings_dict | {"AUTOCOMMIT": True, "OPTIONS": options}

    def execute(self, sql: str, parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
        """See `Database.execute`."""
        with self._lock:
            try:
                return execute(self._connection, sql, parameters)
            except Error as error:
                self.close()
                raise database_error(error, HOW_TO_CREATE) from error
            finally:
                # With DEBUG, Django keeps thousands of statements in this list.
                self._connection.queries_log.clear()

    def close(self) -> None:
        """See `Database.close`."""
        with self._lock, suppress(Error):
            self._connection.close()


def execute(connection: Any, sql: str, parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
    """Run a statement with `:name` parameters on one of Django's connections, and return its rows."""
    with connection.cursor() as cursor:
        cursor.execute(re.sub(r":(\w+)", r"%(\1)s", sql), parameters or None)
        return cursor.fetchall() if cursor.description else []
