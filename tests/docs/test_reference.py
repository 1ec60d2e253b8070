"""The generated reference pages are current, and list no former names."""

import pytest

from docs.generate import responses
from docs.generate.operator_examples import OPERATOR_EXAMPLES
from docs.generate.pages import DIRECTORY, PAGES, render
from tests.api.validated_requests import validator
from trimaran.api.openapi.document import document, template
from trimaran.api.routes import ROUTES

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", PAGES)
def test_reference_page_is_current(name):
    committed = (DIRECTORY / name).read_text(encoding="utf-8")
    assert committed.splitlines() == render(name).splitlines(), f"docs/reference/{name} is stale: run `make reference`"


def test_response_types_are_current():
    committed = {path.name: path.read_text(encoding="utf-8") for path in responses.DIRECTORY.glob("*.py")}
    assert committed == responses.render(), "api/responses/ is stale: run `make reference`"


def test_operator_examples_match_their_schemas():
    paths = document(ROUTES)["paths"]
    for example in OPERATOR_EXAMPLES:
        operation = paths[template(example.path, ROUTES)][example.method]
        response = operation["responses"][str(example.status)]
        for described, body in ((operation.get("requestBody", {}), example.body), (response, example.response)):
            if "content" in described:
                validator(described["content"]["application/json"]["schema"]).validate(body)
            else:
                assert body is None, example.request_line
