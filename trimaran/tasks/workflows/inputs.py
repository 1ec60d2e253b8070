"""The places of `PREVIOUS` in a step's arguments.

An *input* is the name of a parameter, or `args[0]` or `kwargs[name]` for an item of a variadic one.
"""

from functools import partial
from typing import Any

from trimaran.tasks.signature import Arguments, CallBody, Signature, read_unknown
from trimaran.tasks.task import PREVIOUS
from trimaran.tasks.workflows.results import UnknownReader


def take_inputs(signature: Signature, arguments: dict[str, Any]) -> list[str]:
    """Remove each `PREVIOUS` from the arguments, and return the inputs."""
    inputs = []
    for name, value in list(arguments.items()):
        if value is PREVIOUS:
            inputs.append(name)
            del arguments[name]
        elif getattr(arguments, "is_bound", True) and signature.is_variadic(name):
            items = dict(enumerate(value)) if isinstance(value, tuple) else value
            inputs += [f"{name}[{key}]" for key, item in items.items() if item is PREVIOUS]
            rest = {key: item for key, item in items.items() if item is not PREVIOUS}
            arguments[name] = tuple(rest.values()) if isinstance(value, tuple) else rest
    return inputs


def read_arguments(signature: Signature, call: CallBody, inputs: list[str]) -> Arguments:
    """Decode a step's arguments, without its inputs. A stored step may have an empty argument for each of them."""
    for name in inputs:
        (call.arguments or {}).pop(name, None)
    return signature.read(call)


def input_reader(signature: Signature, arguments: Arguments, inputs: list[str]) -> UnknownReader:
    """Return the function that decodes the result of a task that is not registered, by the first input's hint."""
    return partial(signature.read_input, inputs[0]) if inputs and arguments.is_bound else read_unknown


def give_inputs(arguments: dict[str, Any], inputs: list[str], value: Any) -> None:
    """Put the previous result in the place of each input."""
    for name in inputs:
        parameter, is_item, key = name.removesuffix("]").partition("[")
        if not is_item or not getattr(arguments, "is_bound", True):
            arguments[name] = value
        elif isinstance(items := arguments[parameter], dict):
            items[key] = value
        else:
            items.insert(int(key), value)
