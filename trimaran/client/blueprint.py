"""How a client gets into another process. The pickle of every queue, task and job contains a client's `Blueprint`."""

import os
import sys
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from trimaran.client.credentials import TemporaryKey
from trimaran.client.options import Duration, milliseconds
from trimaran.client.pickling import Portable, register, restore
from trimaran.client.transport.attempts import MSGPACK
from trimaran.client.transport.preloading import preload_if_root
from trimaran.client.transport.settings import Settings, wants_stream


class SubstituteKey(str):
    """A test cluster's key, which takes the place of the environment's and is pickled like that one."""


class Arguments(NamedTuple):
    """The arguments of `Client` and `AsyncClient`."""

    urls: str | None
    key: str | TemporaryKey | None
    ca: str | None
    retry_timeout: Duration
    stream: bool | None

    def resolve(self) -> Blueprint:
        """Read the missing settings from the environment. Raises `ValueError`."""
        preload_if_root()  # The program may have imported OpenTelemetry since it imported the client.
        settings = Settings(self.urls, self.key, self.ca, MSGPACK)
        retry_timeout_s = milliseconds(self.retry_timeout) / 1000
        return Blueprint(self, settings, retry_timeout_s, wants_stream(self.stream))


@dataclass(frozen=True, eq=False, repr=False)
class Blueprint:
    """Everything that is needed to create a client, without a look at the environment.

    `multiprocessing` pickles all of it, credentials included, because that pickle goes to a process of the same
    program, which may have another environment. Any other pickle may be stored, so it has only the `arguments`.
    """

    arguments: Arguments
    settings: Settings
    retry_timeout_s: float
    uses_stream: bool

    @property
    def signature(self) -> Hashable:
        """A value that is equal for clients that behave alike."""
        return self.settings.signature, self.retry_timeout_s, self.uses_stream

    def __reduce__(self) -> tuple[Any, ...]:
        # A reducer for `ForkingPickler` would have to be registered in advance, which imports `multiprocessing`.
        if sys._getframemodulename(1) == "multiprocessing.reduction":
            if "<" in getattr(getattr(self.arguments.key, "token", None), "__qualname__", ""):
                raise TypeError("another process cannot import the token function: define it at a module's top level")
            return Blueprint, tuple(vars(self).values())
        given = self.arguments._replace(key=None) if isinstance(self.arguments.key, SubstituteKey) else self.arguments
        if given.key or "@" in (given.urls or ""):
            raise TypeError(
                "cannot pickle a client or an App that was given a key, nor its queues, tasks and jobs, because the "
                "pickle would contain the key: set TRIMARAN_KEY (or TRIMARAN_KEY_ID and TRIMARAN_TOKEN_FILE) instead, "
                "or pass the object with multiprocessing or ProcessPoolExecutor"
            )
        return Arguments.resolve, (given,)


class PortableClient(Portable):
    """The base of both clients. A process gets one client for all the pickles of the same client."""

    _identity: bytes
    _own_attributes: set[str]
    """The attributes that are not those of a subclass."""

    @property
    def blueprint(self) -> Blueprint:
        """Internal: the client's current settings."""
        raise NotImplementedError

    def _open(self, blueprint: Blueprint) -> None:
        raise NotImplementedError

    def _initialize(self, blueprint: Blueprint) -> None:
        earlier = set(vars(self))
        self._identity = os.urandom(16)
        self._own_attributes = set()
        self._open(blueprint)
        self._own_attributes = vars(self).keys() - earlier

    @classmethod
    def from_blueprint(cls, blueprint: Blueprint) -> Self:
        """Internal: create a client with the settings of another one."""
        client = object.__new__(cls)
        client._initialize(blueprint)
        return client

    def __reduce__(self) -> tuple[Any, ...]:
        blueprint = self.blueprint
        register((self._identity, blueprint.signature), self)
        return _restore_client, (type(self), self._identity, blueprint), self.__getstate__()

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in self._own_attributes}

    def __setstate__(self, state: dict[str, Any]) -> None:
        for name, value in state.items():
            vars(self).setdefault(name, value)


def _restore_client(cls: type[PortableClient], identity: bytes, blueprint: Blueprint) -> PortableClient:
    client = restore((identity, blueprint.signature), lambda: cls.from_blueprint(blueprint))
    client._identity = identity
    return client
