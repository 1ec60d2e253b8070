"""Every problem has one complete entry in the catalogue, and its advice can be followed."""

import ast
import re
import shlex
from contextlib import suppress

import pytest
import yaml
from cyclopts import MissingArgumentError

from docs.generate import alerts
from tests.docs.test_links import ROOT, exists
from tests.manual.test_mentioned_commands import mistakes
from tests.test_layout import SOURCES, name_of, tree_of
from trimaran.api.http.refusal_table import REFUSALS
from trimaran.cli.main import _app
from trimaran.cluster.diagnosis.problems import finding
from trimaran.cluster.problems.catalogue import CATALOGUE, advise, facts_of, fill, parse, template

pytestmark = pytest.mark.slow

COMPLETE = '[note.x]\nmeaning = "M."\nremedy = "R."\nrunbook = "docs/index.md"\n'


@pytest.mark.parametrize(
    "text",
    [
        COMPLETE.replace('remedy = "R."', ""),
        COMPLETE.replace('runbook = "docs/index.md"', ""),
        COMPLETE.replace("note", "fatal"),
        COMPLETE + 'comand = "trimaran doctor"',
        COMPLETE + COMPLETE.replace("note", "warning"),
    ],
)
def test_catalogue_refuses_an_incomplete_mistyped_or_repeated_entry(text):
    assert parse(COMPLETE)["x"].severity == "note"
    with pytest.raises(ValueError, match=r"problem x|fatal|comand"):
        parse(text)


def test_finding_refuses_an_unknown_code_or_fact_and_a_missing_fact():
    assert finding("dead-letters", "", queue="orders").command == "trimaran redrive reasons orders"
    for code, facts, named in (
        ("dead-leters", {"queue": "orders"}, "dead-leters"),
        ("dead-letters", {"queue": "orders", "is_full": True}, "is_full"),
        ("dead-letters", {}, "queue"),
    ):
        with pytest.raises(KeyError, match=named):
            finding(code, "", **facts)


def test_finding_keeps_the_text_of_its_facts_and_quotes_them_in_a_command():
    assert finding("node-silent", "", errors="n2: `{node-unfit}`.").remedy.endswith(" n2: `{node-unfit}`.")
    assert finding("schedule-skipping", "", schedule="a b").command == "trimaran schedules show 'a b'"


def test_every_runbook_is_a_section_of_the_manual():
    runbooks = {entry.runbook for entry in CATALOGUE.values()}
    assert [each for each in runbooks if "#" not in each or not exists(ROOT, each)] == []


@pytest.mark.parametrize("code", CATALOGUE)
def test_remedies_name_only_commands_and_flags_that_exist(code):
    for facts in ({}, *({fact: True} for fact in facts_of(code))):
        advice = template(code, facts)
        remedy, command = (fill(text, (), lambda name: "" if name == "flags" else "1") for text in advice[1:3])
        assert not re.search(r"trimaran |--\w", re.sub("`.*?`", "", remedy)), "put commands and flags in backticks"
        assert list(mistakes(f"{remedy} `{command or ' '}`")) == []
        for line in re.findall(r"`trimaran ([^`]+)`", f"{remedy} `{command}`"):
            with suppress(MissingArgumentError):  # some commands are only mentioned by name
                _app(is_listed=False).parse_args(shlex.split(line), exit_on_error=False, print_error=False)


def test_remedies_of_refusals_name_only_commands_and_flags_that_exist():
    remedies = " ".join(remedy for _, _, remedy in REFUSALS.values())
    spans = re.findall(r"\btrimaran [^`.,;]+|--[a-z][\w-]+", remedies)
    assert len(spans) > 5
    assert list(mistakes(" ".join(f"`{span}`" for span in spans))) == []


def calls_of(*names):
    """Yield the file, the arguments and the keywords of each call of these functions, also through `partial`."""
    for path in SOURCES:
        for call in (node for node in ast.walk(tree_of(path)) if isinstance(node, ast.Call)):
            function, *arguments = call.args if getattr(call.func, "id", "") == "partial" else [call.func, *call.args]
            if getattr(function, "id", "") in names:
                yield name_of(path), arguments, [each.arg for each in call.keywords]


def test_source_reports_every_entry_and_no_other_problem():
    """The calls are read, not run, so this also covers a problem that no test provokes."""
    reported = set()
    for _, (code, *_), keywords in calls_of("finding", "notice"):
        if isinstance(code, ast.Constant):
            reported.add(code.value)
            assert set(keywords) - {None, "since_ms"} <= facts_of(code.value)
            if None not in keywords:
                advise(code.value, **dict.fromkeys(set(keywords) - {"since_ms"}, "1"))
    computed = {"definitions-pending", "encryption-behind", "seal-key-behind", "storage-key-missing"}
    assert reported | computed == {code for code, entry in CATALOGUE.items() if code not in entry.alerts}
    assert not [path for path, (code, *_), _ in calls_of("Finding", "Notice") if isinstance(code, ast.Constant)]


@pytest.mark.parametrize("code", ["no-leader", "slow-disk", "shard-2-unavailable", "release-too-old"])
def test_alert_for_any_problem_has_texts_also_if_the_problem_has_its_own_alert(code):
    (group,) = yaml.safe_load(alerts.render())["groups"]
    (texts,) = [rule["annotations"] for rule in group["rules"] if rule.get("alert") == "TrimaranProblem"]
    for text in (texts["description"], texts["action"]):
        assert sum(bool(re.match(pattern, code)) for pattern in re.findall("match `(.*?)`", text)) == 1
