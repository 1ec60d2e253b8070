"""Copied into each checkout as `sitecustomize.py`, so that it runs first in every process of that release.

The virtual environment also has the working tree installed. Without this guard, a module that the release lacks would
be imported from there, and a test would run a mixture of both.
"""

import atexit
import gc
import sys
from importlib.machinery import PathFinder
from os.path import dirname

TREE = dirname(__file__)
PACKAGES = ("trimaran", "api", "cluster", "storage")


class CheckoutFinder:
    """Finds Trimaran's modules in the checkout, and nowhere else."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name.partition(".")[0] not in PACKAGES:
            return None
        spec = PathFinder.find_spec(name, path or [TREE])
        if spec is None:
            raise ModuleNotFoundError(f"No module named {name!r} in {TREE}", name=name)
        return spec


sys.meta_path.insert(0, CheckoutFinder)
# Scanning the objects of its imports would take up to a fifth of each process's start.
gc.set_threshold(200_000)
atexit.register(gc.freeze)
