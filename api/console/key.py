"""The page of one access key, for admins: what it allows, and a form to edit it."""

from __future__ import annotations

from urllib.parse import quote

from aiohttp import web

from trimaran.api.console.key_fields import (
    description_of,
    read_grant_line,
    read_lines,
    rewording_pattern_errors,
)
from trimaran.api.console.visit import Page, Visit
from trimaran.api.input.grants import join_grants, read_trust, split_grants, trust_text
from trimaran.api.responses import EditedKeyOut, KeyOut


async def show(visit: Visit) -> web.Response:
    """Show the page of one access key: a description of what it allows, and a form to edit it."""
    shown = await visit.get_from_leader(_path(visit), returns=KeyOut)
    if shown is None:
        return await visit.render("keys.html", keys=None)
    return await visit.render(
        "key.html", shown=shown, trust_text=trust_text, words=description_of(shown), is_saved=False
    )


async def edit(visit: Visit) -> web.Response:
    """Save the edited access key, unless another user has changed the key since the form was shown."""
    form = visit.form
    old = await visit.call("GET", _path(visit), returns=KeyOut)
    # The form shows each of the key's trusts as one line of text. If the user has not changed a line, reuse the stored
    # trust instead of parsing the line. A trust that was created through the API may contain a claim that would be
    # parsed differently after being formatted as text.
    known = {trust_text(trust): trust for trust in old["trusts"]}
    revision = form.get("revision", "")[:15]
    grants = join_grants(split_grants(read_lines(form, "grants", read_grant_line)))
    params = {
        "grants": grants,
        "trusts": read_lines(form, "trusts", lambda line: known.get(line) or read_trust(line)),
        "note": form.get("note", ""),
        "revision": int(revision) if revision.isdecimal() else revision,
    }
    with rewording_pattern_errors(grants, "grants"):
        edited = await visit.call("PATCH", _path(visit), params, returns=EditedKeyOut)
    if edited["warnings"]:
        words = description_of(edited)
        words["warnings"] += edited["warnings"]
        return await visit.render("key.html", shown=edited, trust_text=trust_text, words=words, is_saved=True)
    return visit.redirect(f"/console/access/{old['id']}", "key-saved")


def _path(visit: Visit) -> str:
    return f"/v1/keys/{quote(visit.path_params['key'], safe='')}"


PAGES = (Page("/console/access/{key}", show, edit),)
