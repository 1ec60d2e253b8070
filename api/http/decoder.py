"""Reading what is large in a process beside the gateway's loop, in which nobody else would be served meanwhile.

What a body costs to decode depends on how many values are in it, and a decoder cannot be interrupted. So what may have
many is decoded by a process of its own, `api.http.decoder_process`, checked there, and comes back in a form that costs
little: texts and bytes are copied as they are. A party waits for its own bodies, and for one of each other party.

    to the process    two lengths; a function's name and its other arguments; the data that it reads
    and back          two lengths; the name of an error, or nothing; what the error is made of, or the result
"""

from __future__ import annotations

import asyncio
import os
import pkgutil
import struct
from collections.abc import Callable
from typing import Annotated, Any, TypeVar
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web

from trimaran.api.http.memory_budget import reservation_of
from trimaran.api.http.problem import Problem, too_deep
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.runtime.process import python
from trimaran.storage.limits import BATCH_MESSAGES_MAX

INLINE_BYTES = 128 * 1024
"""Up to so much is decoded at once, whatever it is: 30 ms at worst."""
PLAIN_BYTES = 4 * 1024 * 1024
"""JSON up to this size as well, if it has few values: its text takes some ms for each MiB."""
VALUES_MAX = 40_000
"""Values of JSON, counted by the comma or the opening bracket before each."""
_OTHER_BYTES = bytes(set(range(256)) - set(b",[{"))
OUTLINE_BYTES = 1280 * 1024
"""A batch in msgpack up to this size as well, if it is mostly bodies. To find that out takes 15 ms at worst."""
_STRINGS = frozenset(b"\xc4\xc5\xc6\xd9\xda\xdb")
"""First bytes of msgpack's bin and str, but for the shortest texts."""

LENGTHS = struct.Struct(">QQ")
_T = TypeVar("_T")


class Refusal(Exception):
    """A refusal in the words of another API, which can be carried back from the process."""

    @property
    def arguments(self) -> tuple[object, ...]:
        """Arguments from which its class makes it again."""
        return self.args


class _Message(msgspec.Struct, gc=False):
    body: msgspec.Raw


class _Batch(msgspec.Struct):
    """The outline of a batch. All else is skipped, which makes no objects."""

    messages: Annotated[list[_Message], msgspec.Meta(max_length=BATCH_MESSAGES_MAX)]


_outline = msgspec.msgpack.Decoder(_Batch).decode


def is_slow_to_decode(data: bytes, *, in_json: bool) -> bool:
    """Whether decoding this may take longer than others can wait."""
    if len(data) <= INLINE_BYTES:
        return False
    if in_json:
        return len(data) > PLAIN_BYTES or len(data.translate(None, _OTHER_BYTES)) > VALUES_MAX
    return len(data) > OUTLINE_BYTES or len(data) - _body_bytes(data) > INLINE_BYTES


def _body_bytes(packed: bytes) -> int:
    """Count the bytes of a batch in msgpack that are bodies of messages: each is one value, however long."""
    try:
        messages = _outline(packed).messages
    except (msgspec.DecodeError, RecursionError):
        return 0
    return sum([len(message.body) for message in messages if memoryview(message.body)[0] in _STRINGS])


class DecoderProcess:
    """The process. It begins with the first work, and anew if it has ended."""

    def __init__(self) -> None:
        self._process: asyncio.subprocess.Process | None = None
        self._lock = asyncio.Lock()
        self._account_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def read(
        self, request: web.Request, kind: type[_T], function: Callable[..., Any], data: bytes, *extra: str
    ) -> _T:
        """Decode the data into a `kind` by `function`, a module's own. Raises what it raises, and `ClusterError`.

        It may raise a `Problem`, a `Refusal`, and errors of msgspec.
        """
        call = msgspec.msgpack.encode([f"{function.__module__}:{function.__qualname__}", *extra])
        account_lock = self._account_locks.setdefault(reservation_of(request).account, asyncio.Lock())
        async with account_lock:
            # Who goes away meanwhile leaves the process to end what it has begun.
            task = asyncio.create_task(self._exchange(call, data))
            task.add_done_callback(lambda task: task.cancelled() or task.exception())
            error, result = await asyncio.shield(task)
        if error:
            raise _error(error, msgspec.msgpack.decode(result))
        try:
            return msgspec.msgpack.decode(result, type=kind)
        except RecursionError:  # the gateway's stack is deeper than that of the decoder process
            raise too_deep() from None

    async def close(self) -> None:
        """End the process."""
        if self._process is not None:
            process, self._process = self._process, None
            process.kill()
            await process.wait()

    async def _exchange(self, call: bytes, data: bytes) -> tuple[str, bytes]:
        async with self._lock:
            if self._process is None:
                command = (*python("trimaran.api.http.decoder_process"), str(os.getpid()))
                pipe = asyncio.subprocess.PIPE
                self._process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, limit=2**20)
            stdin, stdout = self._process.stdin, self._process.stdout
            assert stdin is not None
            assert stdout is not None
            try:
                stdin.write(LENGTHS.pack(len(call), len(data)) + call)
                stdin.write(data)
                await stdin.drain()
                error_bytes, result_bytes = LENGTHS.unpack(await stdout.readexactly(LENGTHS.size))
                return (await stdout.readexactly(error_bytes)).decode(), await stdout.readexactly(result_bytes)
            except (ConnectionError, asyncio.IncompleteReadError) as broken:
                self._process = None
                raise ClusterError("not_done", "the process that reads large requests has ended") from broken


def _error(name: str, arguments: Any) -> Exception:
    if name == "Problem":
        return Problem.of(arguments)
    error: Exception = pkgutil.resolve_name(name)(*arguments)
    return error


DECODER = web.AppKey("beside", DecoderProcess)
