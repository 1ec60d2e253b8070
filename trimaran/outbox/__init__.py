"""A transactional outbox: messages and jobs that are sent if, and only if, a database transaction commits.

The application inserts rows with the `Outbox` of `trimaran.outbox.sqlalchemy` or `trimaran.outbox.django`. A `Relay`
sends the committed rows to the cluster, and deletes them.
"""

from trimaran.outbox.database import DatabaseError
from trimaran.outbox.jobs import AsyncOutboxJob, OutboxJob
from trimaran.outbox.relay import Relay

__all__ = ["AsyncOutboxJob", "DatabaseError", "OutboxJob", "Relay"]
