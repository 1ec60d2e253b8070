"""Keeps the messages about one database row in the order of the transactions that changed it.

The relay sends outbox rows in the order of their ids. So a transaction must lock the rows that it changes before it
inserts its outbox row. A concurrent transaction on the same rows then waits, and its outbox row gets a higher id.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Column, Integer, __version__, inspect, literal, select, tuple_
from sqlalchemy.orm import InstanceState, Session


def lock_changed_rows(session: Session) -> None:
    """Lock the rows of the objects that the session has changed or deleted.

    A flush normally does that. But a flush would fail if a new object still lacks a required value, so the rows are
    then locked with a query. From SQLAlchemy 2.1 on, nothing is needed, because the outbox's insert flushes by itself.
    """
    if not (__version__.startswith("2.0.") and session.autoflush and (session.new or session.dirty or session.deleted)):
        return
    if not any(_lacks_required_value(inspect(each)) for each in session.new):
        # Run a query for the sake of its autoflush. `session.flush()` would raise inside a handler of a flush event.
        session.query(literal(1)).all()
        return
    changed = [each for each in session.dirty if session.is_modified(each, include_collections=False)]
    states = [inspect(each) for each in (*changed, *session.deleted)]
    for mapper in sorted({state.mapper for state in states}, key=str):
        key = mapper.primary_key
        rows = select(*key).where(tuple_(*key).in_([state.identity for state in states if state.mapper is mapper]))
        session.execute(rows.order_by(*key).with_for_update(key_share=True), bind_arguments={"mapper": mapper}).all()


def _lacks_required_value(state: InstanceState[Any]) -> bool:
    """Whether a new object has no value for a NOT NULL column that neither a default nor the flush would fill."""
    related = [each for each in state.mapper.relationships if state.dict.get(each.key) is not None]
    set_by_flush = {state.mapper.version_id_col, *(column for each in related for column in each.local_columns)}

    def is_required(column: object) -> bool:
        if not isinstance(column, Column) or column.nullable or column in set_by_flush:
            return False
        is_serial = column.primary_key and isinstance(column.type, Integer)
        return not is_serial and column.default is None and column.server_default is None

    unset = [each for each in state.mapper.column_attrs if state.dict.get(each.key) is None]
    return any(all(map(is_required, each.columns)) for each in unset)
