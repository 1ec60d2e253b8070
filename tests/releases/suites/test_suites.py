"""The rules by which `make test-releases` chooses and adapts the tests of a release."""

from types import SimpleNamespace

import pytest

from tests.releases.suites import exceptions, quick
from tests.releases.suites.exceptions import TESTED, Exceptions, mistakes
from tests.releases.suites.private_names import tolerant_import
from tests.releases.suites.tree import adapt
from trimaran.api import app

pytestmark = pytest.mark.slow

RELEASE = TESTED[0]
OLD_TEST = """LIMIT = 5
def check(value):
    assert value == LIMIT
@pytest.mark.parametrize("size", [1])
def test_limit(size):
    check(size)
def test_other():
    pass
"""


@pytest.fixture
def left_out(monkeypatch):
    entry = {"kind": "heavy", "reason": "Slow.", "tests": ["push"], "except": ["push/test_a.py::test_kept"]}
    monkeypatch.setattr(exceptions, "LEFT_OUT", {RELEASE: [entry]})


def test_release_tests_are_left_out_only_by_whole_names(left_out):
    kind = Exceptions(RELEASE).left_out_as
    assert kind("tests/push/test_a.py::test_kept_too") == "heavy"
    assert kind("tests/push/test_a.py::test_kept[1]") is kind("tests/pusher/test_a.py::test_b") is None


def test_release_tests_report_stale_entries(left_out, monkeypatch):
    monkeypatch.setattr(exceptions, "intended", lambda release, _: ["push/test_a.py"] * (release == RELEASE))
    assert not mistakes({RELEASE: ["tests/push/test_a.py::test_kept"]})
    found = mistakes({RELEASE: ["tests/push/test_a.py::test_other"]})
    assert [each.partition(":")[0] for each in found] == ["left_out.toml", "intended.toml"]


def test_release_tests_keep_their_assertions_when_a_fixture_is_adapted():
    assert "return" in adapt(OLD_TEST, "pass", "return")
    with pytest.raises(AssertionError, match="part of an assertion"):
        adapt(OLD_TEST, "==", "<=")


def test_release_tests_find_moved_private_names_and_fail_on_using_removed_ones():
    found = tolerant_import("trimaran.api.former", globals(), fromlist=["HttpServer", "app", "no_such_name"])
    assert (found.HttpServer, found.app) == (app.HttpServer, app)
    with pytest.raises(ImportError, match="no_such_name no longer exists"):
        assert found.no_such_name != 1


@pytest.mark.parametrize(("importer", "module"), [("tests.old", "trimaran.former"), ("shop", "trimaran.api.former")])
def test_release_tests_get_no_help_with_public_names_or_in_samples(importer, module):
    with pytest.raises(ModuleNotFoundError):
        tolerant_import(module, {"__name__": importer}, fromlist=["HttpServer"])


@pytest.mark.parametrize(
    ("old", "new", "chosen"), [("5", "6", True), ("[1]", "[2]", True), ("test_limit", "f", True), ("pass", "0", False)]
)
def test_release_tests_run_in_ci_once_they_are_edited(tmp_path, old, new, chosen):
    for name, text in (("old", OLD_TEST), ("new", OLD_TEST.replace(old, new))):
        (tmp_path / name).mkdir()
        (tmp_path / name / "test_a.py").write_text(text)
    assert quick.is_distinct("test_a.py::test_limit", tmp_path / "old", [tmp_path / "new"]) is chosen


def collected(nodeid, *markers):
    marks = [getattr(pytest.mark, marker) for marker in markers]
    return SimpleNamespace(nodeid=nodeid, fixturenames=[], iter_markers=lambda: marks)


def test_release_tests_in_ci_are_the_first_cases_below_the_extended_tier(tmp_path):
    (tmp_path / "a.py").write_text("@pytest.mark.extended\n@other\ndef costly(): ...\n\n\ndef table(): ...\n")
    (tmp_path / "b.py").write_text("pytestmark = pytest.mark.extended\n")
    table = [collected(f"a.py::table[{number}]") for number in range(quick.CASES_MAX + 1)]
    costly = [collected("a.py::costly"), collected("b.py::test"), collected("gone.py::nginx", "needs")]
    deleted = collected("gone.py::nodes", "processes")
    assert quick.affordable([*table, *costly, deleted], tmp_path) == [*table[:-1], deleted]
