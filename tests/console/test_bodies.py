"""Bodies and numbers as the console shows them."""

from __future__ import annotations

import pytest

from trimaran.api.console.bodies import DEPTH_MAX, PIECES_MAX, SHOWN_BYTES, SHOWN_CHARACTERS, show_body
from trimaran.api.console.formatting import meanings, size, span
from trimaran.storage.settings import QueueSettings


def test_json_keeps_the_digits_of_its_numbers_and_members_that_stand_twice() -> None:
    shown = show_body('{"n": 12345678901234567890.10, "n": [], "t": "<b>"}', "")
    assert shown.forms == ["json", "text", "hex"]
    assert "12345678901234567890.10" in shown.text
    assert shown.text.count("<b>&#34;n&#34;</b>") == 2
    assert "&lt;b&gt;" in shown.text


@pytest.mark.parametrize(
    "text", ["{", "7", "[" * (DEPTH_MAX + 9) + "]" * (DEPTH_MAX + 9), "[" * 50_000, "[" + "1," * PIECES_MAX + "1]"]
)
def test_what_is_no_json_or_too_deep_or_too_much_is_text(text: str) -> None:
    assert show_body(text, "json").form == "text"


def test_of_a_large_body_its_beginning_is_shown() -> None:
    text = show_body("[" + "1," * SHOWN_CHARACTERS + "1]", "")
    assert (text.form, len(text.text), text.is_cut) == ("text", SHOWN_CHARACTERS, True)
    raw = show_body(b"\x00A" * SHOWN_BYTES, "")
    assert (raw.form, raw.forms, raw.is_cut) == ("hex", ["hex"], True)
    assert raw.text.splitlines()[1].startswith("000010  00 41")


@pytest.mark.parametrize(
    ("milliseconds", "told"),
    [(0, "0"), (7, "7 ms"), (59_999, "59 s"), (61_000, "1 min 1 s"), (3_600_000, "1 h"), (90_000_000, "1 d 1 h")],
)
def test_durations_have_two_units_at_most(milliseconds: int, told: str) -> None:
    assert span(milliseconds) == told


def test_every_setting_has_its_meaning() -> None:
    assert {name for names, _ in meanings() for name in names} == set(QueueSettings.__struct_fields__)
    assert all(meaning.endswith(".") for _, meaning in meanings())
    assert (size(1023), size(1536), size(20 * 2**20)) == ("1023 B", "1.5 KiB", "20 MiB")
