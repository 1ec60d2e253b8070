"""A new queue setting needs one complete field, and nothing else."""

import subprocess
import sys
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import pytest

from docs.generate import client_settings
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.setting_declarations import Section, Setting, read_settings

NEW = Setting("New", Section.DELIVERY, LEVEL_MAX)
NUMBER = NEW._replace(limits=(0, 5000))
TEXT = msgspec.Meta(description="What it does.")


@pytest.mark.slow
def test_new_setting_needs_only_its_field():
    checks = Path(__file__).with_name("check_derived.py")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.new_setting.stand_in", checks]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.parametrize(
    ("kind", "default", "error"),
    [
        (bool, False, "no label"),
        (Annotated[bool, NEW._replace(label=""), TEXT], False, "no label"),
        (Annotated[bool, NEW], False, "no description"),
        (Annotated[int, NEW, TEXT], 0, "no range"),
        (Annotated[dict[str, str], NEW, TEXT], {}, "no maximum size"),
        (Annotated[list[str] | None, NEW, TEXT], None, "no example"),
        (Annotated[int, NUMBER, TEXT], 5000, "a default that could be encoded below its level"),
        (Annotated[Literal["a-b", "c"], NEW, TEXT], "a-b", "a default that could be encoded below its level"),
    ],
)
def test_new_setting_that_is_incomplete_or_unsafe_is_an_error(kind, default, error):
    with pytest.raises(TypeError, match=f"new has {error}"):
        read_settings(msgspec.defstruct("Settings", [("new", kind, default)]))


def test_settings_of_the_client_are_current():
    assert client_settings.PATH.read_text(encoding="utf-8") == client_settings.render(), "run `make reference`"
