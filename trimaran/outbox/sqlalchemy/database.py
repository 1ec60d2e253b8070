"""The relay's connection through SQLAlchemy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from sqlalchemy import URL, Engine, create_engine, make_url, text
from sqlalchemy.exc import ArgumentError, SQLAlchemyError

from trimaran.outbox.database import CONNECTION_TIMEOUTS, check_dialect, database_error

HOW_TO_CREATE = "add outbox_table(metadata) to your models and migrate, or check the database's URL"
ASYNCPG_ONLY = ("prepared_statement_cache_size", "statement_cache_size", "command_timeout", "timeout", "direct_tls")
_statement = cache(text)


class EngineDatabase:
    """A `Database` on the application's engine, or on an engine of its own."""

    def __init__(self, database: str | URL | Engine) -> None:
        self._is_own = isinstance(database, str | URL)
        self._engine = _create_engine(database) if isinstance(database, str | URL) else database
        if not isinstance(self._engine, Engine) or self._engine.dialect.is_async:
            raise ValueError(f"the relay needs a blocking Engine or a URL, not {type(database).__name__}: pass the URL")
        self.dialect = check_dialect(self._engine.dialect.name)

    def execute(self, sql: str, parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
        """See `Database.execute`."""
        try:
            with self._engine.connect() as connection:
                result = connection.execution_options(isolation_level="AUTOCOMMIT").execute(_statement(sql), parameters)
                rows = result.cursor.fetchall() if result.returns_rows else []
                result.close()
                connection.commit()  # An event hook may have sent BEGIN, as SQLAlchemy recommends for SQLite.
                return rows
        except (SQLAlchemyError, self._engine.dialect.loaded_dbapi.Error) as error:
            raise database_error(getattr(error, "orig", None) or error, HOW_TO_CREATE) from error

    def close(self) -> None:
        """See `Database.close`."""
        if self._is_own:
            self._engine.dispose()


def _create_engine(given: str | URL) -> Engine:
    """Connect with a blocking driver, whichever one the application's URL names."""
    try:
        url = make_url(given.strip() if isinstance(given, str) else given)
    except (ArgumentError, ValueError):
        # The original error is hidden, because it could quote the password.
        raise ValueError("the database URL is not valid: write postgresql://USER@HOST/NAME or sqlite:///FILE") from None
    backend = url.get_backend_name()
    if check_dialect("postgresql" if backend == "postgres" else backend) == "sqlite":
        return create_engine(url.set(drivername="sqlite"))
    query = dict(url.query)
    if url.drivername.endswith("+asyncpg"):
        query = {
            "sslmode" if name == "ssl" else name: value for name, value in query.items() if name not in ASYNCPG_ONLY
        }
    defaults = {name: str(value) for name, value in CONNECTION_TIMEOUTS.items()}
    url = url.set(drivername="postgresql+psycopg", query={**defaults, **query})
    return create_engine(url, connect_args={"prepare_threshold": None})  # Poolers may not keep prepared statements.
