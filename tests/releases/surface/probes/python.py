"""Print the public Python names: the modules of `trimaran`, their functions and classes, and how each is called."""

import functools
import importlib
import inspect
import json
import pkgutil
import re
import sys
import typing
from inspect import Parameter

PRIVATE_MODULES = ("api", "cluster", "storage", "cli", "node", "client", "adapters", "__main__")
"""`trimaran.client` is public only through the names that `trimaran` exports."""
PUBLIC_NAME = re.compile(r"[a-zA-Z]\w*|__(init|call|a?enter|a?exit|a?iter|a?next|await)__")

RELEASE = {}
"""The surface of the release that this source tree is compared with; empty when a release itself is probed."""


def is_ours(thing):
    return str(getattr(thing, "__module__", "")).partition(".")[0] == "trimaran"


def public_modules():
    try:
        package = importlib.import_module("trimaran")
    except ModuleNotFoundError:
        return []  # The first release had no Python API.
    names = [module.name for module in pkgutil.iter_modules(package.__path__) if module.name not in PRIVATE_MODULES]
    return [package, *(importlib.import_module(f"trimaran.{name}") for name in names if not name.startswith("_"))]


def exported(module):
    defined = [name for name, thing in vars(module).items() if getattr(thing, "__module__", None) == module.__name__]
    return getattr(module, "__all__", [name for name in defined if PUBLIC_NAME.fullmatch(name)])


def annotated_classes(annotation, function):
    """Our classes that an annotation names. Annotations are text here, and not all of them can be evaluated."""
    scope = inspect.unwrap(function).__globals__
    return [
        scope[word]
        for word in re.findall(r"\w+", str(annotation))
        if inspect.isclass(scope.get(word)) and is_ours(scope[word])
    ]


def describe_function(name, function):
    """A renamed argument is listed under its alias, if the release used that name."""
    positions, keywords, required, defaults = [], [], [], {}
    earlier = RELEASE.get(name, {}).get("keywords", ())
    aliases = {new: old for old, new in getattr(function, "legacy_arguments", {}).items() if old in earlier}
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind is Parameter.VAR_KEYWORD:
            options = filter(typing.is_typeddict, annotated_classes(parameter.annotation, function))
            keywords += [aliases.get(option, option) for each in options for option in each.__annotations__] or ["**"]
        elif parameter.kind is Parameter.VAR_POSITIONAL:
            keywords.append("*")
        else:
            label = f"#{len(positions)}" if parameter.kind is Parameter.POSITIONAL_ONLY else parameter.name
            label = aliases.get(label, label)
            positions += [] if parameter.kind is Parameter.KEYWORD_ONLY else [label]
            keywords.append(label)
            if parameter.default is Parameter.empty:
                required.append(label)
            elif isinstance(parameter.default, int | float | str | None):
                defaults[f"default of {label}"] = parameter.default
    is_async = inspect.iscoroutinefunction(function)
    yield name, {"positions": positions, "keywords": keywords, "requires": required, "is async": is_async, **defaults}


@functools.cache
def assigned_attributes(cls):
    """The attributes that the methods of a class assign to `self`."""
    return re.findall(r"self\.(\w+)(?=(?:, self\.\w+)*(?::[^=\n]+)? = )", inspect.getsource(cls))


def caught_as(name, cls):
    """The names under which `except` catches an exception, including aliases that the release used."""
    earlier = RELEASE.get(name, {}).get("provides", ())
    aliases = [alias for alias in earlier if getattr(sys.modules["trimaran"], alias, None) in cls.__mro__]
    return [*(base.__name__ for base in cls.__mro__), *aliases]


def describe_class(name, cls, known):
    yield name, {"provides": caught_as(name, cls) if issubclass(cls, BaseException) else []}
    for base in filter(is_ours, reversed(cls.__mro__)):
        for member in filter(
            PUBLIC_NAME.fullmatch, {*vars(base), *inspect.get_annotations(base), *assigned_attributes(base)}
        ):
            thing = inspect.getattr_static(cls, member, None)
            yield from describe(f"{name}.{member}", getattr(thing, "__func__", thing), known)


def describe(name, thing, known):
    """`known` holds the classes that have a name of their own; others are described where a function returns them."""
    if inspect.isclass(thing) and is_ours(thing):
        yield from describe_class(name, thing, known)
    elif inspect.isfunction(thing) and is_ours(thing):
        yield from describe_function(name, thing)
        for cls in {*annotated_classes(inspect.signature(thing).return_annotation, thing)} - known:
            members = describe_class(f"{name}()", cls, known | {cls})
            yield from ((member, aspects) for member, aspects in members if not member.endswith("__init__"))
    else:
        yield name, {}


def surface_for(release):
    RELEASE.clear()
    RELEASE.update(release)
    things = {}
    for module in public_modules():
        things[module.__name__] = None
        earlier = [name.rpartition(".")[2] for name in RELEASE if name.rpartition(".")[0] == module.__name__]
        for name in {*exported(module), *earlier}:
            if hasattr(module, name):
                things[f"{module.__name__}.{name}"] = getattr(module, name)
    known = {thing for thing in things.values() if inspect.isclass(thing)}
    return dict(item for name, thing in things.items() for item in describe(name, thing, known))


json.dump([surface_for(release) for release in json.load(sys.stdin)], sys.stdout)
