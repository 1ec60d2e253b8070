"""Locks the rows of a session's changed objects before an outbox row takes its id, which orders their messages."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Column, Integer, __version__, inspect, literal, select, tuple_
from sqlalchemy.orm import InstanceState, Session


def lock_changed_rows(session: Session) -> None:
    """Flush the session, or only lock the rows if a flush would fail. From SQLAlchemy 2.1, the insert flushes."""
    if not (__version__.startswith("2.0.") and session.autoflush and (session.new or session.dirty or session.deleted)):
        return
    if not any(_lacks_required_value(inspect(each)) for each in session.new):
        session.query(literal(1)).all()  # Unlike `flush`, the autoflush of a query is allowed in a flush event.
        return
    changed = [each for each in session.dirty if session.is_modified(each, include_collections=False)]
    states = [inspect(each) for each in (*changed, *session.deleted)]
    for mapper in sorted({state.mapper for state in states}, key=str):
        key = mapper.primary_key
        rows = select(*key).where(tuple_(*key).in_([state.identity for state in states if state.mapper is mapper]))
        session.execute(rows.order_by(*key).with_for_update(key_share=True), bind_arguments={"mapper": mapper}).all()


def _lacks_required_value(state: InstanceState[Any]) -> bool:
    related = [each for each in state.mapper.relationships if state.dict.get(each.key) is not None]
    set_by_flush = {state.mapper.version_id_col, *(column for each in related for column in each.local_columns)}

    def is_required(column: object) -> bool:
        if not isinstance(column, Column) or column.nullable or column in set_by_flush:
            return False
        is_serial = column.primary_key and isinstance(column.type, Integer)
        return not is_serial and column.default is None and column.server_default is None

    unset = [each for each in state.mapper.column_attrs if state.dict.get(each.key) is None]
    return any(all(map(is_required, each.columns)) for each in unset)
