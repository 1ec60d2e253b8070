"""The pytest plugin for a release's tree, whose directory has the name of the release."""

import builtins

import pytest

from tests.releases.checkout import REPOSITORY
from tests.releases.suites.exceptions import Exceptions
from tests.releases.suites.private_names import restore_renamed_attributes, tolerant_import
from tests.releases.suites.quick import affordable

builtins.__import__ = tolerant_import  # before pytest imports any conftest.py


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--affordable", action="store_true", help="deselect the tests that CI cannot afford")


def pytest_collection_finish() -> None:
    restore_renamed_attributes()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    exceptions = Exceptions(config.rootpath.name)
    items[:] = [item for item in items if not exceptions.left_out_as(item.nodeid)]
    if config.getoption("affordable"):
        # An intended failure may wait for a timeout.
        passing = [item for item in items if not exceptions.correction(item.nodeid)]
        chosen = affordable(passing, REPOSITORY)
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:] = chosen
    for item in items:
        if reason := exceptions.correction(item.nodeid):
            item.add_marker(pytest.mark.xfail(reason=f"intended.toml: {reason}", strict=True))
