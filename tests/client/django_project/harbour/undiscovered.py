"""A module that the worker does not import at its start."""

from harbour.tasks import task


@task
def late():
    return "imported"
