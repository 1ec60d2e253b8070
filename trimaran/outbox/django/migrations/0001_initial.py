"""Creates the outbox's tables."""

import django.db.models.functions.datetime
from django.db import migrations, models


class Migration(migrations.Migration):
    """The tables for rows of format 1."""

    initial = True

    operations = [
        migrations.CreateModel(
            name="Claim",
            fields=[
                ("destination", models.TextField(primary_key=True, serialize=False)),
                ("token", models.TextField()),
                ("claimed_at", models.DateTimeField(null=True)),
                ("batch", models.TextField(null=True)),
                ("error", models.TextField(null=True)),
            ],
            options={
                "db_table": "trimaran_outbox_claim",
                "required_db_features": ["supports_partial_indexes"],
            },
        ),
        migrations.CreateModel(
            name="Row",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("uuid", models.TextField()),
                ("format", models.SmallIntegerField(db_default=1)),
                ("destination", models.TextField()),
                ("message_group", models.CharField(db_default="", max_length=128)),
                ("message", models.TextField()),
                ("queue_settings", models.TextField(null=True)),
                ("created_at", models.DateTimeField(db_default=django.db.models.functions.datetime.Now())),
                ("error", models.TextField(null=True)),
            ],
            options={
                "db_table": "trimaran_outbox",
                "required_db_features": ["supports_partial_indexes"],
                "indexes": [
                    models.Index(fields=["destination", "id"], name="trimaran_outbox_order"),
                    models.Index(fields=["uuid"], name="trimaran_outbox_uuid"),
                    models.Index(
                        condition=models.Q(("error__isnull", False)),
                        fields=["destination", "message_group"],
                        name="trimaran_outbox_parked",
                    ),
                ],
            },
        ),
    ]
