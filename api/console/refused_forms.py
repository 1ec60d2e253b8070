"""Shows a form again after the submission was refused, with the user's input restored and the invalid field marked.

This module edits the rendered HTML, so templates need no code for errors. The error message refers to the invalid field
by the field's `data-label` attribute, or else by the first words of the field's label.

It is safe to search this HTML with regular expressions, because <, > and quotes are escaped in all text that comes from
users.
"""

from __future__ import annotations

import re
from html import unescape
from typing import NamedTuple

from markupsafe import escape

from trimaran.api.console.display.form_errors import explain, field_of
from trimaran.api.console.display.formatting import visible
from trimaran.api.console.form_state import FormNotFoundError, Refusal
from trimaran.api.http.problem import Problem

_FORM = re.compile(r"<form\b[^>]*>(.*?)</form>", re.DOTALL)
_CONTROL = re.compile(
    r"<(input|select|textarea|fieldset)\b([^>]*)>(?:((?:[^<]+|</?option\b)*+)</(?:select|textarea)>)?"
)
_OPTION = re.compile(r"<option\b([^>]*)>([^<]*)</option>")
_ATTRIBUTE = re.compile(r'([\w-]+)(?:="([^"]*)")?')
_DETAILS_TAG = re.compile(r"<details\b|</details>")
_PAGE_START = '<div id="page">'
_ERROR_ID = "form-error"


class _Control(NamedTuple):
    """A form control in the HTML: an input, a select, a textarea, or the start tag of a fieldset.

    The values in `attributes` are still HTML-escaped.
    """

    source: re.Match[str]
    attributes: dict[str, str]

    @property
    def name(self) -> str:
        return unescape(self.attributes.get("name", ""))

    @property
    def kind(self) -> str:
        return self.attributes.get("type", self.source[1])


class _Form(NamedTuple):
    source: re.Match[str]
    controls: list[_Control]

    @property
    def visible(self) -> dict[str, _Control]:
        return {each.name: each for each in self.controls if each.name and each.kind != "hidden"}


def show_refusal(page: str, refusal: Refusal) -> str:
    """Return the page with the error and the submitted values inserted into the form. Raises `FormNotFoundError`."""
    form = _find_form(page, refusal)
    invalid = _find_invalid_control(form, refusal)
    values = _values_to_restore(form, refusal)
    edits = [(each.source.span(), _rewrite_control(each, values, is_invalid=each is invalid)) for each in form.controls]
    # Show the error at the top of the form. A form without labels is a compact one in a toolbar, so its error goes to
    # the top of the page.
    at = form.source.start(1) if "<label" in form.source[1] else page.index(_PAGE_START) + len(_PAGE_START)
    edits.append(((at, at), _banner(refusal.problem, "" if invalid is None else _label(form, invalid))))
    filled = [each for each in form.visible.values() if each is invalid or values.get(each.name)]
    positions = [form.source.start(), *(each.source.start() for each in filled)]
    edits += [((at, at), " open") for at in _enclosing_details(page, positions)]
    pieces = []
    position = 0
    for (start, end), text in sorted(edits):
        pieces += [page[position:start], text]
        position = end
    return "".join([*pieces, page[position:]])


def _find_form(page: str, refusal: Refusal) -> _Form:
    """Return the form on the page that was most likely submitted. Raises `FormNotFoundError`.

    The forms are ranked first by whether they contain the pressed button, then by whether they contain the invalid
    field, and last by how many of the submitted fields they contain.
    """
    button = f'name="do" value="{escape(refusal.typed.get("do", ""))}"'

    def likelihood(form: _Form) -> tuple[bool, bool, int]:
        submitted = form.visible.keys() & refusal.typed.keys()
        return button in form.source[1], field_of(refusal.problem) in submitted, len(submitted)

    forms = []
    for source in _FORM.finditer(page):
        found = _CONTROL.finditer(page, *source.span())
        controls = [_Control(each, dict(_ATTRIBUTE.findall(each[2]))) for each in found]
        forms.append(_Form(source, controls))
    form = max(forms, key=likelihood)  # `forms` is never empty: every page has the search form
    if form.visible.keys().isdisjoint(refusal.typed):
        raise FormNotFoundError
    return form


def _find_invalid_control(form: _Form, refusal: Refusal) -> _Control | None:
    """Return the form control that the problem is about, or None if it is about no single control."""
    controls = form.visible
    field = field_of(refusal.problem)
    parts = [name for name in controls if name.startswith(f"{field}.")]
    for name in (field, *parts, *field.split(".")):
        if name in controls:
            return controls[name]
    if refusal.problem.status == 413:
        return controls[max(controls, key=lambda name: len(refusal.typed.get(name, "")))]
    # The error names a field that the form does not have. If the form has only one field, the error must be about that
    # field, which the API knows under another name.
    if field and field not in refusal.typed and len(controls) == 1:
        return next(iter(controls.values()))
    return None


def _values_to_restore(form: _Form, refusal: Refusal) -> dict[str, str]:
    """Return the submitted values to put back into the form. The other fields keep their newly rendered values."""
    typed = refusal.typed
    # For a field NAME, the hidden field `was.NAME` holds the value that the form first showed. If the two are equal,
    # the user did not edit the field, so show the value that is stored now. Restoring the submitted value would let the
    # next save revert a change that another user has made meanwhile.
    unedited = {name for name, value in typed.items() if typed.get(f"was.{name}") == value}
    omitted = unedited | {f"was.{name}" for name in unedited}
    # After a conflict, do not restore the hidden fields. They hold the state that the user saw, such as a revision.
    # That state is outdated, so submitting it again would cause the same conflict.
    if refusal.problem.status in (409, 412):
        omitted |= {each.name for each in form.controls if each.kind == "hidden"}
    # The field `once` holds the form's idempotency key. After status 503, the request may have taken effect, so the
    # next submission must reuse the key. After any other error, the form gets a new key.
    if refusal.problem.status != 503:
        omitted.add("once")
    return {name: value for name, value in typed.items() if name not in omitted}


def _rewrite_control(control: _Control, values: dict[str, str], *, is_invalid: bool) -> str:
    """Return the HTML of a control, with its submitted value restored. An invalid control is marked and focused."""
    tag, _, content = control.source.groups()
    attributes = dict(control.attributes)
    attributes.pop("autofocus", None)
    value = values.get(control.name)
    if control.kind in ("checkbox", "radio"):
        _set_flag(attributes, "checked", is_set=value == unescape(attributes.get("value", "on")))
    elif value is not None and control.kind != "password":
        if tag == "textarea":
            # Browsers drop the first line break at the start of a textarea. Add one for them to drop, so that a value
            # that begins with a line break stays intact.
            content = f"\n{escape(value)}"
        elif tag == "select":
            content = _OPTION.sub(lambda option: _rewrite_option(option, value), content)
        else:
            attributes["value"] = escape(value)
    if is_invalid:
        attributes |= {"aria-describedby": _ERROR_ID, "autofocus": ""}
        attributes |= {"tabindex": "-1"} if tag == "fieldset" else {"aria-invalid": "true"}
    return _start_tag(tag, attributes) + ("" if content is None else f"{content}</{tag}>")


def _rewrite_option(option: re.Match[str], chosen: str) -> str:
    attributes = dict(_ATTRIBUTE.findall(option[1]))
    _set_flag(attributes, "selected", is_set=unescape(attributes.get("value", str(option[2]))) == chosen)
    return f"{_start_tag('option', attributes)}{option[2]}</option>"


def _set_flag(attributes: dict[str, str], name: str, *, is_set: bool) -> None:
    attributes.pop(name, None)
    if is_set:
        attributes[name] = ""


def _start_tag(tag: str, attributes: dict[str, str]) -> str:
    written = [f'{name}="{value}"' for name, value in attributes.items()]
    return f"<{' '.join([tag, *written])}>"


def _label(form: _Form, control: _Control) -> str:
    """Return the name by which an error message refers to a control.

    The name is the control's `data-label` attribute, or its `aria-label` attribute, or else the start of its label.
    """
    for name in ("data-label", "aria-label"):
        if name in control.attributes:
            return unescape(control.attributes[name])
    html = form.source[0]
    start = html.find(f'<label for="{control.attributes.get("id", "")}"')
    if start < 0:
        start = html.rfind("<label", 0, control.source.start() - form.source.start())
    clause = re.match(r"<label[^>]*>(?:\s*<[^>]*>)*([^<,.(]+)", html[start:])
    return unescape(clause[1]).strip() if clause else control.name


def _banner(problem: Problem, label: str) -> str:
    cause, remedy = explain(problem, label)
    title = f"{problem.document['title']}." if problem.status == 503 else ""
    sentences = dict.fromkeys(filter(None, (title, cause, remedy)))  # drop the cause if it equals the title
    text = visible(" ".join(sentences))
    return f'<p class="banner critical" id="{_ERROR_ID}" role="alert">{escape(text)}</p>'


def _enclosing_details(page: str, positions: list[int]) -> set[int]:
    """Find the HTML `<details>` elements that enclose any of the offsets in `positions`.

    For each such element, return the offset in `page` at which the attribute `open` must be inserted to expand it.
    """
    found = set()
    starts = []
    for tag in _DETAILS_TAG.finditer(page):
        if tag[0] == "<details":
            starts.append(tag.end())
            continue
        start = starts.pop()
        if any(start < position < tag.start() for position in positions):
            found.add(start)
    return found
