"""The queue settings page: edit settings after reviewing a diff.

The form submits each setting twice: the new value, and under `was.` the value that was displayed. This allows saving
only the edited settings, and detecting that another user changed one of them in the meantime.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import msgspec
from aiohttp import web

from trimaran.api.console.display import setting_fields as fields
from trimaran.api.console.forms import require_encodable
from trimaran.api.console.visit import Page, Visit, path_of
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import REQUEST_BODY_BYTES_MAX, parse, too_large
from trimaran.api.native.queues import check_settings
from trimaran.api.responses import LossOut, QueueOut, QueuePutOut
from trimaran.storage.settings import DEFAULTS, QueueSettings
from trimaran.storage.subscription_queues import is_subscription_queue

_CHANGED = "settings-changed"
_NOT_FOR_FIFO = ("overflow", "ageing_ms")


class Difference(NamedTuple):
    """A setting's old and new value, in their form representation."""

    name: str
    old: str
    new: str


async def show(visit: Visit) -> web.Response:
    """Show all settings as a form. If the user has come back from the review page, keep their edits."""
    queue = await visit.get(path_of(visit.path_params["queue"]), returns=QueueOut)
    current = _texts(queue["settings"])
    typed = current if _is_too_large(visit.form) else current | _edited(visit.form)
    for name in fields.PART_LABELS:
        typed |= fields.part_texts(name, typed[name])
    return await visit.render(
        "settings.html",
        queue=queue,
        current=current,
        typed=typed,
        defaults=_texts(DEFAULTS),
        meanings=fields.MEANINGS,
        groups=fields.GROUPS,
        part_labels=fields.PART_LABELS,
        choices=fields.CHOICES,
        placeholders=fields.placeholders(),
        locked=_locked(visit, queue["settings"]),
    )


def _is_too_large(form: dict[str, str]) -> bool:
    return sum(map(len, form.values())) > REQUEST_BODY_BYTES_MAX


def _locked(visit: Visit, settings: dict[str, Any]) -> dict[str, str]:
    """Return the settings that cannot be changed now, each with the reason unless its description has it."""
    locked = {"fifo": ""}
    if settings["fifo"]:
        locked |= dict.fromkeys(_NOT_FOR_FIFO, "Not available for a FIFO queue.")
    if is_subscription_queue(visit.path_params["queue"]):
        locked["delete_unused_after_ms"] = "Not available for the queue of an SNS subscription."
    # The API omits the settings that the cluster's level lacks.
    return locked | dict.fromkeys(DEFAULTS.keys() - settings.keys(), "Available when the upgrade is finished.")


async def post(visit: Visit) -> web.Response:
    """Review the changes, return to the form, or save."""
    name = visit.path_params["queue"]
    do = visit.form.get("do")
    if _is_too_large(visit.form):
        raise too_large(REQUEST_BODY_BYTES_MAX)
    if do == "edit":
        return await show(visit)
    queue = await visit.get(path_of(name), returns=QueueOut)
    differences = _differences(queue, fields.join_parts(visit.form))
    new = {each.name: fields.value_of(each.name, each.new) for each in differences}
    loss = ""
    # A form is `unreviewed` if its page showed no loss, as with the Undo button. If saving it would drop messages, show
    # the review page instead.
    if do != "save" or "unreviewed" in visit.form:
        loss = (await visit.call("POST", path_of(name, "loss", "check"), new, returns=LossOut))["description"]
    saved = await _save(visit, name, differences, new) if do == "save" and not loss else None
    return await visit.render(
        "settings_diff.html", queue=queue, differences=differences, meanings=fields.MEANINGS, saved=saved, loss=loss
    )


async def _save(visit: Visit, name: str, differences: list[Difference], new: dict[str, Any]) -> QueuePutOut:
    """Set the new values if the old ones are still current, in one atomic step. Raises `Problem`."""
    old = {each.name: fields.value_of(each.name, each.old) for each in differences}
    path = path_of(name) + ("" if "unreviewed" in visit.form else "?confirm=true")
    try:
        return await visit.call("PATCH", path, new | {"instead_of": old}, returns=QueuePutOut)
    except Problem as problem:
        if problem.slug == _CHANGED:
            raise _changed(f"Another user changed {' or '.join(old) or 'the settings'} in the meantime.") from None
        raise


def _changed(detail: str) -> Problem:
    remedy = "Nothing was saved. Review your changes again."
    return Problem(409, _CHANGED, "The settings have changed", detail, remedy=remedy)


def _edited(form: dict[str, str]) -> dict[str, str]:
    return {name: form[name] for name in DEFAULTS if name in form and form[name] != form.get(f"was.{name}")}


def _differences(queue: QueueOut, form: dict[str, str]) -> list[Difference]:
    """Return the form's changes. Raises `Problem` if a value is invalid, or another user has changed it."""
    wanted = {name: fields.value_of(name, text) for name, text in _edited(form).items()}
    for name, value in wanted.items():
        if isinstance(value, dict):
            require_encodable(name, value)
    settings = parse(json.dumps(queue["settings"] | wanted).encode(), QueueSettings)
    if (problem := fields.range_problem(settings)) is not None:
        raise problem
    check_settings(queue["queue"], settings, msgspec.convert(queue["settings"], QueueSettings))
    current = _texts(queue["settings"])
    new = _texts(msgspec.to_builtins(msgspec.structs.asdict(settings)))
    differences = [Difference(name, form.get(f"was.{name}", ""), new[name]) for name in wanted]
    for each in differences:
        # If the form was submitted twice, the setting already has the new value, which is no conflict.
        if current[each.name] not in (each.old, each.new):
            theirs = fields.in_words(each.name, current[each.name])
            raise _changed(f"Another user set {each.name} to {theirs} in the meantime.")
    return [each for each in differences if each.old != each.new]


def _texts(settings: dict[str, Any]) -> dict[str, str]:
    return fields.texts_of({name: fields.canonical(name, value) for name, value in (DEFAULTS | settings).items()})


PAGES = (Page("/console/queues/{queue}/settings", show, post),)
