"""The queue settings page: edit settings after reviewing a diff, and purge or delete the queue.

The form submits each setting twice: the new value, and under `was.` the value that was displayed. This allows saving
only the edited settings, and detecting that another user changed one of them in the meantime.
"""

from __future__ import annotations

import json
from typing import Any, Literal, NamedTuple, get_args, get_origin
from urllib.parse import urlencode

import msgspec
from aiohttp import web

from trimaran.api.console.display import formatting
from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.http.problem import Problem, invalid
from trimaran.api.http.request import REQUEST_BODY_BYTES_MAX, parse, too_large
from trimaran.api.input.queue_settings import parse_queue_setting
from trimaran.api.native.queues import check_settings
from trimaran.storage.settings import QueueSettings

_DEFAULTS = msgspec.structs.asdict(QueueSettings())
_CHOICES = {
    field.name: ("false", "true") if field.type is bool else get_args(field.type)
    for field in msgspec.structs.fields(QueueSettings)
    if field.type is bool or get_origin(field.type) is Literal
}
_EXAMPLES = {
    "backoff": '{"base_ms": 1000}',
    "rate": '{"messages": 10}',
    "group_rate": '{"messages": 10}',
    "dead_letters_from": '["orders"]',
    "tags": '{"team": "shop"}',
}
_CHANGED = "settings-changed"
_UNITS = {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1}


class Difference(NamedTuple):
    """A setting's old and new value, in their form representation."""

    name: str
    old: str
    new: str


async def show(visit: Visit) -> web.Response:
    """Show all settings as a form."""
    return await _show_form(visit, await visit.get(path_of(visit.path_params["queue"])))


async def _show_form(visit: Visit, queue: dict[str, Any], problem: Problem | None = None) -> web.Response:
    current = _texts(queue["settings"])
    return await visit.render(
        "settings.html",
        200 if problem is None else problem.status,
        queue=queue,
        current=current,
        typed=current | _edited(visit.form),
        defaults=_texts(_DEFAULTS),
        meanings=formatting.meanings(),
        choices=_CHOICES,
        examples=_EXAMPLES,
        problem=None if problem is None else problem.document,
    )


async def post(visit: Visit) -> web.Response:
    """Review the changes, return to the form, save, purge or delete."""
    name, do = visit.path_params["queue"], visit.form.get("do")
    if do in ("purge", "delete"):
        return await _destroy(visit, name)
    if sum(map(len, visit.form.values())) > REQUEST_BODY_BYTES_MAX:
        raise too_large(REQUEST_BODY_BYTES_MAX)
    queue = await visit.get(path_of(name))
    if do == "edit":
        return await _show_form(visit, queue)
    try:
        differences = _differences(queue, visit.form)
        saved = await _save(visit, name, differences) if do == "save" else None
    except Problem as problem:
        if problem.slug == _CHANGED:
            queue = await visit.get(path_of(name))  # base the next review on the current settings
        return await _show_form(visit, queue, problem)
    meanings = {each: meaning for names, meaning in formatting.meanings() for each in names}
    return await visit.render(
        "settings_diff.html", queue=queue, differences=differences, meanings=meanings, saved=saved
    )


async def _save(visit: Visit, name: str, differences: list[Difference]) -> Any:
    """Set the new values if the old ones are still current, in one atomic step. Raises `Problem`."""
    old = {each.name: _value(each.name, each.old) for each in differences}
    new = {each.name: _value(each.name, each.new) for each in differences}
    try:
        return await visit.call("PATCH", path_of(name), new | {"instead_of": old})
    except Problem as problem:
        if problem.slug == _CHANGED:
            raise _changed(f"Another user changed {' or '.join(old) or 'the settings'} in the meantime.") from None
        raise


def _changed(detail: str) -> Problem:
    remedy = "Nothing was saved. Review your changes again."
    return Problem(409, _CHANGED, "The settings have changed", detail, remedy=remedy)


def _edited(form: dict[str, str]) -> dict[str, str]:
    return {name: form[name] for name in _DEFAULTS if name in form and form[name] != form.get(f"was.{name}")}


def _differences(queue: dict[str, Any], form: dict[str, str]) -> list[Difference]:
    """Return the form's changes. Raises `Problem` if a value is invalid, or another user has changed it."""
    wanted = {name: _value(name, text) for name, text in _edited(form).items()}
    settings = parse(json.dumps(queue["settings"] | wanted).encode(), QueueSettings)
    check_settings(queue["queue"], settings)
    current, new = _texts(queue["settings"]), _texts(msgspec.to_builtins(msgspec.structs.asdict(settings)))
    differences = [Difference(name, form.get(f"was.{name}", ""), new[name]) for name in wanted]
    for each in differences:
        if current[each.name] not in (each.old, each.new):  # it equals the new value if the form was submitted twice
            raise _changed(f"Another user set {each.name} to {current[each.name] or 'none'} in the meantime.")
    return [each for each in differences if each.old != each.new]


def _texts(settings: dict[str, Any]) -> dict[str, str]:
    return {name: _text(name, value) for name, value in settings.items()}


def _text(name: str, value: Any) -> str:
    """Format a value so that `_value` parses it back exactly."""
    if value is None or value == {} == _DEFAULTS[name]:
        return ""
    if name.endswith("_ms") and value:
        return next(f"{value // size} {unit}" for unit, size in _UNITS.items() if value % size == 0)
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True)


def _value(name: str, text: str) -> Any:
    text = text.strip()
    if not text:
        return _DEFAULTS[name]
    if name == "dead_letter_queue":  # form values are unquoted, so even null is a queue name
        return text
    try:
        return parse_queue_setting(name, text)
    except ValueError as error:
        raise invalid(name, str(error), "Correct the value.") from None


async def _destroy(visit: Visit, name: str) -> web.Response:
    form = visit.form
    if form.get("name", "").strip() != name:
        raise invalid("name", "this is not the queue's name", f"Nothing was changed. Type {name} to confirm.")
    bound = "" if form.get("newer") else f"?{urlencode({'last_id': form.get('last_id', '')})}"
    if form["do"] == "delete":
        await visit.call("DELETE", path_of(name) + bound)
        return visit.redirect("/console/queues", "deleted")
    await visit.call("POST", path_of(name, "purge") + bound)
    return visit.redirect(f"/console/queues/{name}", "purged")


PAGES = (Page("/console/queues/{queue}/settings", show, post),)
