"""Serialization of task calls. Arguments are encoded as JSON by name, and decoded using the function's type hints."""

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from functools import cached_property
from types import FunctionType, GenericAlias
from typing import Any

import msgspec

from trimaran.client.messages import NOTE_BYTES_MAX
from trimaran.client.values.annotations import Scope, enclosing_names, signature_of
from trimaran.client.values.hints import Hint, resolve
from trimaran.tasks.values.codec import ValueCodec
from trimaran.tasks.values.shapes import Shape, UnknownShape
from trimaran.tasks.values.work import item_type, mentions_work, without_work

TYPED = "typed result: "
"""Prefix of a note that holds a result together with the shape of its types. No JSON text begins like it."""
NO_RESULT = "no result: "
"""Prefix of a note that says why the result could not be stored. No JSON text begins like it either."""
DETAILS_MARK = "$details"
"""A stored job may have an argument of this name, which means nothing."""


class CallBody(msgspec.Struct, omit_defaults=True):
    """The body of a task message. Calls with plain values have only `task` and `arguments`."""

    task: str
    arguments: dict[str, msgspec.Raw] | msgspec.UnsetType = msgspec.UNSET
    """Always written, even if it is empty, so that the body of a schedule is the same in every release."""
    shapes: dict[str, Shape] = {}
    """The shapes of the arguments that need one."""
    keywords: list[str] = []
    is_bound: bool = True
    """See `Arguments` for these two."""
    key: str = ""
    """The key that the caller gave to a unique job. The message's own key also has the task's name."""


_decode_body = msgspec.json.Decoder(CallBody).decode


def read_body(text: str | bytes) -> CallBody:
    """Decode a message body. Raises `msgspec.DecodeError` if it is not a call."""
    try:
        return _decode_body(text)
    except RecursionError:
        raise msgspec.DecodeError("the JSON is nested too deeply") from None


def write_body(body: CallBody) -> str:
    """Encode a message body."""
    return msgspec.json.encode(body).decode()


class Arguments(dict[str, Any]):
    """Arguments by parameter name. For a function under a decorator, they also record how the call was written."""

    keywords: tuple[str, ...] = ()
    """The names that were passed as keywords."""
    is_bound = True
    """False if the call does not fit the function's own signature, because its decorator adds or removes arguments.
    Positional arguments are then named "0", "1" and so on.
    """


class UnknownCall(ValueError):
    """The message names a task or a parameter that this release of the application does not have."""


class NoResult(Exception):
    """The task finished, but its result could not be stored."""


class Signature:
    """Encodes and decodes the arguments and the result of one task function.

    It reads the annotations on first use, when all classes are defined and a lazy import cannot run into a cycle.
    """

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self.name = name
        self._outer = enclosing_names(function)
        self._codecs: dict[str, ValueCodec] = {}
        self.is_async = inspect.iscoroutinefunction(function)

    @property
    def has_parameters(self) -> bool:
        """Whether the function takes any arguments."""
        return bool(self._signature.parameters)

    @property
    def returns_work(self) -> bool:
        """Whether the return type names a call or a workflow."""
        return mentions_work(self._hints["return"].type)

    def is_variadic(self, name: str) -> bool:
        """Whether a parameter is that for `*args` or `**kwargs`."""
        return self._signature.parameters[name].kind.name.startswith("VAR_")

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments by parameter name. Raises `TypeError` if they do not match the signature."""
        if self._wrapper is None:
            return self._signature.bind(*args, **kwargs).arguments
        self._wrapper.bind(*args, **kwargs)
        try:
            arguments = Arguments(self._signature.bind(*args, **kwargs).arguments)
        except TypeError:
            arguments = Arguments({str(position): value for position, value in enumerate(args)} | dict(kwargs))
            arguments.is_bound = False
        arguments.keywords = tuple(kwargs)
        return arguments

    def encode(self, arguments: Mapping[str, Any]) -> CallBody:
        """Encode a call. Raises `TypeError` if an argument would not arrive intact."""
        texts: dict[str, msgspec.Raw] = {}
        body = CallBody(self.name, texts)
        if isinstance(arguments, Arguments):
            body.keywords = list(arguments.keywords)
            body.is_bound = arguments.is_bound
        for name, value in arguments.items():
            try:
                text, shape = self._codec(name, body.is_bound).encode(self._unpacked(name, value, body.is_bound))
            except (TypeError, UnknownCall) as error:
                raise TypeError(f"cannot send argument {name} of task {self.name}: {error}") from error
            texts[name] = msgspec.Raw(text.encode())
            if shape is not None:
                body.shapes[name] = shape
        return body

    def body(self, arguments: Mapping[str, Any]) -> str:
        """Encode a call as a message body. See `encode`."""
        return write_body(self.encode(arguments))

    def read(self, body: CallBody) -> Arguments:
        """Decode the arguments. Raises `ValueError` if one is unknown or has the wrong type."""
        decoded = Arguments()
        if body.keywords or not body.is_bound:
            decoded.keywords = tuple(body.keywords)
            decoded.is_bound = body.is_bound
        for name, text in (body.arguments or {}).items():
            if name == DETAILS_MARK:
                continue
            try:
                decoded[name] = self._codec(name, body.is_bound).decode(text, body.shapes.get(name))
            except ValueError as error:
                kind = UnknownCall if isinstance(error, UnknownCall | UnknownShape) else ValueError
                raise kind(f"invalid argument {name} for task {self.name}: {error}") from error
        return decoded

    def call(self, arguments: dict[str, Any]) -> Any:
        """Call the function. Under a decorator, each argument is passed by position or keyword as it was enqueued."""
        if self._takes_keywords and getattr(arguments, "is_bound", True):
            return self._function(**arguments)
        keywords = arguments.keywords if isinstance(arguments, Arguments) else ()
        if isinstance(arguments, Arguments) and not arguments.is_bound:
            positions = sorted((name for name in arguments if name.isdecimal() and name not in keywords), key=int)
            named = {name: value for name, value in arguments.items() if name not in positions}
            return self._function(*(arguments[name] for name in positions), **named)
        bound = inspect.BoundArguments(self._signature, arguments)
        if not keywords:
            return self._function(*bound.args, **bound.kwargs)
        args = list(bound.args)
        kwargs = bound.kwargs
        for parameter in reversed(list(self._signature.parameters.values())[: len(args)]):
            if parameter.name not in keywords or parameter.kind is not parameter.POSITIONAL_OR_KEYWORD:
                break
            kwargs[parameter.name] = args.pop()
        return self._function(*args, **kwargs)

    def result_body(self, result: Any, bytes_max: int = NOTE_BYTES_MAX) -> str:
        """Encode a result as a note. If it cannot be stored intact, the note begins with `NO_RESULT` and says why."""
        try:
            text, shape = self._result_codec.encode(result)
        except Exception as error:  # Encoding runs the validators of the application's classes.
            return no_result(str(error))
        if shape is not None:
            text = f"{TYPED}[{text},{msgspec.json.encode(shape).decode()}]"
        return limit_note(text, bytes_max)

    def read_result(self, note: str) -> Any:
        """Decode the note of `result_body`. Raises `NoResult` if the result could not be stored."""
        return read_note(note, self._result_codec)

    def read_input(self, name: str, note: str, depth: int) -> Any:
        """Decode an unknown task's result by the hint of the input `name`. `depth` counts the groups around it."""
        parameter, is_item, _ = name.partition("[")
        kind = self._hints[parameter].type if parameter in self._hints else Any
        return read_unknown(note, depth + bool(is_item), kind, self.classes)

    def _unpacked(self, name: str, value: Any, is_bound: bool) -> Any:
        """Return the tuple of a `*args` parameter as the list that it is decoded as."""
        is_variadic = (
            type(value) is tuple and is_bound and self._signature.parameters[name].kind.name == "VAR_POSITIONAL"
        )
        return list(value) if is_variadic else value

    def _codec(self, name: str, is_bound: bool) -> ValueCodec:
        parameter = self._signature.parameters.get(name)
        if not is_bound and (parameter is None or parameter.kind.name.startswith("VAR_")):
            return self._any_codec
        if parameter is None:
            raise UnknownCall("the function has no such parameter")
        if name not in self._codecs:
            # A decorator may shift or convert arguments, so they need not match the function's hints.
            self._codecs[name] = ValueCodec(self._hints[name], self.classes, is_strict=self._wrapper is None)
        return self._codecs[name]

    @cached_property
    def _any_codec(self) -> ValueCodec:
        return ValueCodec(resolve(Any), self.classes, is_strict=False)

    @cached_property
    def _result_codec(self) -> ValueCodec:
        hint = copy(self._hints["return"])
        hint.type = without_work(hint.type)
        return ValueCodec(hint, self.classes, is_strict=False, is_result=True)

    @cached_property
    def _signature(self) -> inspect.Signature:
        return signature_of(self._function)

    @cached_property
    def _wrapper(self) -> inspect.Signature | None:
        """The signature of the outermost decorator, if it differs from the function's."""
        with suppress(ValueError):
            if hasattr(self._function, "__wrapped__"):
                wrapper = signature_of(self._function, follow_wrapped=False)
                return None if list(wrapper.parameters) == list(self._signature.parameters) else wrapper
        return None

    @cached_property
    def _takes_keywords(self) -> bool:
        """Whether every argument can be passed by name, without a decorator that would notice."""
        kinds = {each.kind.name for each in self._signature.parameters.values()}
        is_bare = type(self._function) is FunctionType and not vars(self._function)
        return is_bare and kinds <= {"POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY"}

    @cached_property
    def _hints(self) -> dict[str, Hint]:
        annotations = {"return": self._signature.return_annotation}
        for name, parameter in self._signature.parameters.items():
            annotations[name] = parameter.annotation
            if parameter.kind is parameter.VAR_POSITIONAL:
                annotations[name] = GenericAlias(list, (parameter.annotation,))
            elif parameter.kind is parameter.VAR_KEYWORD:
                annotations[name] = GenericAlias(dict, (str, parameter.annotation))
        return {name: resolve(annotation, self._function, self._outer) for name, annotation in annotations.items()}

    @cached_property
    def _module(self) -> str | None:
        return Scope(self._function, {}).module

    def classes(self) -> dict[str, type]:
        """Return the classes in the hints by name, and those of their subclasses that every worker has imported."""
        hinted = [kind for hint in self._hints.values() for kind in hint.classes]
        classes = {}
        for kind in hinted:
            waiting: list[type] = kind.__subclasses__()
            while waiting:
                subclass = waiting.pop()
                waiting += subclass.__subclasses__()
                if subclass.__module__ in (kind.__module__, self._module):
                    classes[subclass.__qualname__] = subclass
        return classes | {kind.__qualname__: kind for kind in hinted}


def read_note(note: str, codec: ValueCodec) -> Any:
    """Decode a result with this codec. See `Signature.read_result`."""
    if note.startswith(NO_RESULT):
        raise NoResult(note.removeprefix(NO_RESULT))
    if not note.startswith(TYPED):
        return codec.decode(note, None)
    return codec.decode(*msgspec.json.decode(note[len(TYPED) :], type=tuple[msgspec.Raw, Shape]))


def read_unknown(note: str, depth: int, kind: Any = Any, classes: Callable[[], Mapping[str, type]] = dict) -> Any:
    """Decode an unknown task's result as an item of `kind` at `depth`. What that does not cover stays plain JSON."""
    hint = Hint()
    hint.type = item_type(kind, depth)
    hint.has_unknown = True
    return read_note(note, ValueCodec(hint, classes, is_strict=False, is_result=True))


def no_result(cause: str) -> str:
    """Return the note for a result that cannot be stored."""
    cause = cause[:1000].encode(errors="replace").decode()
    return f"{NO_RESULT}the task finished, but its result cannot be stored: {cause}"


def limit_note(note: str, bytes_max: int = NOTE_BYTES_MAX) -> str:
    """Return `note`, or the note of `no_result` if it is too large."""
    if len(note) * 4 <= bytes_max or (size := len(note.encode())) <= bytes_max:
        return note
    return no_result(f"{size} bytes exceed the limit of {bytes_max}: store it elsewhere and return a reference")
