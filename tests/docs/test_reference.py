"""The generated reference pages are current."""

import pytest

from docs.generate import responses
from docs.generate.pages import DIRECTORY, PAGES, render

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", PAGES)
def test_reference_page_is_current(name):
    committed = (DIRECTORY / name).read_text(encoding="utf-8")
    assert committed.splitlines() == render(name).splitlines(), f"docs/reference/{name} is stale: run `make reference`"


def test_response_types_are_current():
    committed = {path.name: path.read_text(encoding="utf-8") for path in responses.DIRECTORY.glob("*.py")}
    assert committed == responses.render(), "api/responses/ is stale: run `make reference`"
