"""The configuration of the outbox's Django app."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """Gives the app a label other than `django`."""

    name = "trimaran.outbox.django"
    label = "trimaran_outbox"
    verbose_name = "Trimaran outbox"
