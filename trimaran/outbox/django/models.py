"""The outbox's tables. `trimaran.outbox.sqlalchemy.tables` defines the same ones."""

from django.db import models
from django.db.models.functions import Now

from trimaran.outbox.database import CLAIMS, ROWS

FEATURES = ["supports_partial_indexes"]
"""Django creates no table on a database without these, such as a project's second database on MySQL."""


class Row(models.Model):
    """A message that the cluster has not confirmed yet."""

    id = models.BigAutoField(primary_key=True)
    uuid = models.TextField()
    format = models.SmallIntegerField(db_default=1)
    destination = models.TextField()
    message_group = models.CharField(db_default="", max_length=128)
    message = models.TextField()
    queue_settings = models.TextField(null=True)
    created_at = models.DateTimeField(db_default=Now())
    error = models.TextField(null=True)

    class Meta:
        """The table and its indexes."""

        db_table = ROWS
        required_db_features = FEATURES
        indexes = [
            models.Index(name=f"{ROWS}_order", fields=["destination", "id"]),
            models.Index(name=f"{ROWS}_uuid", fields=["uuid"]),
            models.Index(
                name=f"{ROWS}_parked", fields=["destination", "message_group"], condition=models.Q(error__isnull=False)
            ),
        ]


class Claim(models.Model):
    """A relay's claim on a destination, and the destination's open batch."""

    destination = models.TextField(primary_key=True)
    token = models.TextField()
    claimed_at = models.DateTimeField(null=True)
    batch = models.TextField(null=True)
    error = models.TextField(null=True)

    class Meta:
        """The table."""

        db_table = CLAIMS
        required_db_features = FEATURES
