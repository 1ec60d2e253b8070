"""Django's tasks API, from Django 6 or else from the `django-tasks` package."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

from trimaran.adapters.versions import warn_if_too_old

TASKS = "django.tasks" if find_spec("django.tasks") is not None else "django_tasks"
tasks: Any = import_module(TASKS)
warn_if_too_old(tasks)
base: Any = import_module(f"{TASKS}.base")
exceptions: Any = import_module(f"{TASKS}.exceptions")
signals: Any = import_module(f"{TASKS}.signals")
BaseTaskBackend: Any = import_module(f"{TASKS}.backends.base").BaseTaskBackend
InvalidTask: type[Exception] = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError
