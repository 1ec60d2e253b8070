"""How an application and its tasks get into another process.

That process imports them if it can, and otherwise defines them again. The application's connection always comes from
the sender, because an import would read it from the receiver's environment.
"""

import os
import sys
from collections.abc import Hashable, Iterator
from contextlib import suppress
from copy import copy
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, NamedTuple
lazy from multiprocessing import parent_process
lazy from multiprocessing.context import get_spawning_popen

from trimaran.client.blueprint import Blueprint
from trimaran.client.pickling import register, restore
from trimaran.tasks.redefinition import Definition, Origin

_SCRIPT = ("__main__", "__mp_main__")
"""A child process runs only a part of the script, so it may lack what the script has defined."""
_NOT_SENT = frozenset(
    {
        *("urls", "key", "_ca", "client", "_clients", "_adopted", "outbox"),
        *("tasks", "schedules", "attempt_limits", "_definitions", "_module", "_identity", "_original"),
    }
)
"""The attributes of an application that the receiver creates itself."""
_NEW_CHILD = 0
"""Stands for the sender's process id when a child starts. The child does not know its parent at that time."""


class Connection(NamedTuple):
    """An application's blocking and asyncio clients. They differ if the environment has changed since `connect`."""

    blocking: Blueprint
    asynchronous: Blueprint

    @property
    def signature(self) -> Hashable:
        """A value that is equal for connections that behave alike."""
        return self.blocking.signature, self.asynchronous.signature


class AppPickle(NamedTuple):
    """Is unpickled as the `App`. It brings no tasks along."""

    app: Any

    def __reduce__(self) -> tuple[Any, ...]:
        app = self.app
        original = app._original or app
        register(app._identity, original)
        place, is_certain = _find(original)
        state = None if is_certain else {name: value for name, value in vars(app).items() if name not in _NOT_SENT}
        sender = os.getpid() if get_spawning_popen() is None else _NEW_CHILD
        return _restore_app, (app._blueprints(), app._identity, type(app), place, state, sender)


class TaskPickle(NamedTuple):
    """Is unpickled as the task with this name."""

    app: Any
    name: str

    def __reduce__(self) -> tuple[Any, ...]:
        definition = self.app._definitions[self.name]
        _, is_imported = _find(self.app._original or self.app)
        module = _module_of(definition) if is_imported else None
        sent = None if module else definition._replace(origin=Origin())
        return _restore_task, (AppPickle(self.app), self.name, module, sent)


def reduce_app(app: Any) -> tuple[Any, ...]:
    """Return the `__reduce__` value of an application with all its tasks."""
    return _first, (AppPickle(app), *(TaskPickle(app, name) for name in app.tasks))


def _first(app: object, *_tasks: object) -> object:
    return app


def _importable(module: str | None) -> str | None:
    return module if module in sys.modules and module not in _SCRIPT else None


def _module_of(definition: Definition) -> str | None:
    """Return the module whose import registers a task, if that is certain."""
    function = definition.function
    module = getattr(function, "__module__", "")
    found = getattr(sys.modules.get(module), getattr(function, "__name__", ""), None)
    is_decorated = found is not function and getattr(found, "function", None) is function
    return _importable(definition.origin.module) or (module if is_decorated else None)


def _find(app: Any) -> tuple[str | None, bool]:
    """Return a name by which the application can be imported, and whether every process has that name."""

    def variables(module: str | None, value: object) -> Iterator[str]:
        members = getattr(sys.modules.get(module or ""), "__dict__", {}).copy()
        return (f"{module}:{name}" for name, each in members.items() if each is value)

    def certain_places() -> Iterator[str]:
        yield from variables(_importable(app._module), app)
        for name, task in list(app.tasks.items()):
            yield from (f"{place}.app" for place in variables(_module_of(app._definitions[name]), task))

    if place := next(certain_places(), None):
        return place, True
    return next(variables(app._module, app), None), False


def _restore_app(
    connection: Connection, identity: bytes, cls: Any, place: str | None, state: dict[str, Any] | None, sender: int
) -> Any:
    def create() -> Any:
        if state is None:
            return resolve_name(str(place))
        with suppress(AttributeError, ImportError):
            if place is not None and isinstance(found := resolve_name(place), cls):
                return found
        created = object.__new__(cls)
        vars(created).update(state, outbox=None)  # Only `trimaran work` uses the outbox, and imports the application.
        created._start_registry(module=None)
        created._adopt(connection)
        return created

    def with_other_connection() -> Any:
        twin = copy(app)
        vars(twin).update(tasks={}, schedules=[], attempt_limits={}, _original=app)
        twin._adopt(connection)
        return twin

    app = restore(identity, create)
    app._identity = identity
    if app._blueprints().signature == connection.signature:
        return app
    if sender in (_NEW_CHILD, getattr(parent_process(), "pid", None)):
        app._adopt(connection)  # as after a fork, so that code which uses the module's variable follows too
        return app
    return restore((identity, connection.signature), with_other_connection)


def _restore_task(app: Any, name: str, module: str | None, definition: Definition | None) -> Any:
    if name not in app.tasks and module is not None:
        import_module(module)
    if name not in app.tasks:
        definition = app._definitions.get(name, definition)
        if definition is None:
            raise LookupError(f"importing {module} does not define task {name}: define it at the module's top level")
        app._define_task(name, definition)
    return app.tasks[name]
