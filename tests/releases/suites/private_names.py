"""Lets a release's tests import private names that have since moved or been removed. Public names get no such help."""

import builtins
import re
from collections import defaultdict
from functools import cache
from types import SimpleNamespace

from tests.releases.checkout import REPOSITORY

PUBLIC = re.compile(r"trimaran(\.(?!(api|cli|cluster|node|storage)\b)\w+(\.(django|sqlalchemy))?)?")
DEFINITION = re.compile(r"^(?:class|def|async def) (\w+)|^(\w+(?:, \w+)*)(?::.*)? = ", re.MULTILINE)
_import = builtins.__import__


class Removed:
    """Stands for a removed name, so that the tests that use it fail, and the others in their file still run."""

    def __init__(self, name):
        vars(self)["_name"] = name

    def __repr__(self):
        return f"<the removed private name {self._name}>"

    def _fail(self, *arguments, **options):
        raise ImportError(f"the private name {self._name} no longer exists")

    def __getattr__(self, name):
        raise AttributeError(f"{self!r} has no attribute {name!r}")  # pytest probes every name in a module

    __call__ = __setattr__ = __bool__ = __eq__ = __hash__ = __str__ = _fail


def restore_renamed_attributes():
    """Add the former names of private attributes that a release's assertions and helpers use."""
    from trimaran.api.app import HttpServer
    from trimaran.cluster.raft.engine import Engine
    from trimaran.cluster.replica.replica import Replica

    HttpServer._shortcuts = property(lambda server: server._route_cache)
    Engine.last_index = property(lambda engine: engine.journal.last_index)
    Replica.backups = property(lambda replica: replica.parts.backups)
    Replica.forget_gateway = property(lambda replica: replica.requests.forget_gateway)


def tolerant_import(name, globals=None, locals=None, fromlist=(), level=0):  # noqa: A002
    """A replacement for `__import__`. The product, the examples and the manual's samples import as usual."""
    is_private = fromlist and name.startswith("trimaran.") and not PUBLIC.fullmatch(name)
    if is_private and (globals or {}).get("__name__", "").startswith("tests."):
        return SimpleNamespace(**{each: find(name, each) for each in fromlist})
    return _import(name, globals, locals, fromlist, level)


def find(module, name):
    """Return `name` from `module`, or else from the most similarly named module that now defines it."""
    try:
        return _load(module, name)
    except (ModuleNotFoundError, AttributeError):
        words = set(module.split("."))
        scores = {home: (len(words & set(home.split("."))), -home.count(".")) for home in _locations()[name]}
    best = [home for home, score in scores.items() if score == max(scores.values())]
    return _load(best[0], name) if len(best) == 1 else Removed(f"{module}.{name}")


def _load(module, name):
    return getattr(_import(module, fromlist=[name]), name)


@cache
def _locations():
    """For each name, the modules that define it, and the packages that have a module of that name."""
    locations = defaultdict(set)
    for folder in ("api", "cluster", "storage", "trimaran"):
        for path in (REPOSITORY / folder).rglob("*.py"):
            dotted = ".".join(path.relative_to(REPOSITORY).with_suffix("").parts)
            module = f"trimaran.{dotted.removeprefix('trimaran.')}".removesuffix(".__init__")
            package, _, last = module.rpartition(".")
            locations[last].add(package)
            for defined, assigned in DEFINITION.findall(path.read_text()):
                for name in (defined or assigned).split(", "):
                    locations[name].add(module)
    return locations
