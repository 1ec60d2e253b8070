"""The access keys page, for admins: list, create, edit and revoke keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar
from urllib.parse import quote

from aiohttp import web

from trimaran.api.access.rights import AccessKey
from trimaran.api.console.access import set_session_cookie
from trimaran.api.console.visit import Page, Visit
from trimaran.api.http.problem import Problem, invalid
from trimaran.api.input.grants import join_grants, read_grant, read_trust, split_grants, trust_text
from trimaran.api.input.key_descriptions import ROLES, describe_key, trust_warnings
from trimaran.api.responses import CreatedKeyOut, EditedKeyOut, GrantOut, KeyOut, KeysOut, RevokedKeyOut
from trimaran.storage.records import KeyGrant
from trimaran.storage.roles import ADMIN, ALL_QUEUES, matches, split_kind

SHOWN_MAX = 50
"""The maximum number of keys on the page, newest first. Older ones are found by searching."""
_PATTERN_PATH = re.compile(r"\$\.grants\[(\d+)\]\.queues(?:\[(\d+)\])?")
_T = TypeVar("_T")


async def show(visit: Visit, warnings: Sequence[str] = ()) -> web.Response:
    """List all keys, or those whose id, note or trust contains the search text, or whose patterns match it."""
    found = await visit.get_from_leader("/v1/keys", returns=KeysOut)
    text = visit.request.query.get("for", "").strip()
    if found is None:
        return await visit.render("keys.html", keys=None)
    keys = sorted((key for key in found["keys"] if _matches(key, text)), key=lambda key: key["created"], reverse=True)
    admins = [key["id"] for key in found["keys"] if ADMIN in key["roles"] and not key["trusts"]]
    last_admin = admins[0] if len(admins) == 1 else ""
    return await visit.render(
        "keys.html",
        keys=keys[:SHOWN_MAX],
        last_admin=last_admin,
        warnings=warnings,
        silent=found["silent"],
        found=len(keys),
        text=text,
        roles=ROLES,
        trust_text=trust_text,
    )


def _matches(key: KeyOut, text: str) -> bool:
    names = (key["id"], key["note"], *(trust["value"] for trust in key["trusts"]))
    patterns = {split_kind(pattern)[1] for grant in key["grants"] for pattern in grant["queues"]} - {ALL_QUEUES}
    return any(text.lower() in name.lower() for name in names) or any(matches(each, text) for each in patterns)


async def post(visit: Visit) -> web.Response:
    """Revoke a key, or create one and show its secret, unless it has a trust."""
    form = visit.form
    if form.get("do") == "revoke":
        key_id = form.get("id") or "-"
        revoked = await visit.call("DELETE", f"/v1/keys/{quote(key_id, safe='')}", returns=RevokedKeyOut)
        if revoked and visit.key is not None and visit.key.id != key_id:
            return await show(visit, revoked["warnings"])
        return visit.redirect("/console/access", "revoked")
    roles = [role for role in ROLES if form.get(role)]
    queues = _split_patterns(form.get("queues", "")) or ([ALL_QUEUES] if ADMIN in roles else [])
    grants = _read_lines(form, "grants", _read_grant)
    has_main_grant = bool(roles or queues or not grants)
    if has_main_grant:
        if not roles:
            raise invalid("roles", "none is chosen", "Tick at least one role.")
        if not queues:
            raise invalid("queues", "this field is empty", "Enter names or patterns, or * for all queues.")
        grants.insert(0, GrantOut(roles=[*roles], queues=queues))
    params = {"grants": grants, "note": form.get("note", ""), "trusts": _read_lines(form, "trusts", read_trust)}
    with _rewording_pattern_errors(grants, "queues" if has_main_grant else "grants"):
        created = await visit.call("POST", "/v1/keys", params, returns=CreatedKeyOut)
    response = await visit.render("key_created.html", created=created, words=_description_of(created))
    if visit.key is None:  # sign in with the first key, which would otherwise lock out its creator
        set_session_cookie(
            response,
            visit.request,
            AccessKey(created["id"], created["secret"], (KeyGrant(tuple(roles), tuple(queues)),)),
        )
    return response


async def show_key(visit: Visit) -> web.Response:
    """Show the page of one access key: a description of what it allows, and a form to edit it."""
    shown = await visit.get_from_leader(_path(visit), returns=KeyOut)
    if shown is None:
        return await visit.render("keys.html", keys=None)
    return await visit.render(
        "key.html", shown=shown, trust_text=trust_text, words=_description_of(shown), is_saved=False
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
    grants = join_grants(split_grants(_read_lines(form, "grants", _read_grant)))
    params = {
        "grants": grants,
        "trusts": _read_lines(form, "trusts", lambda line: known.get(line) or read_trust(line)),
        "note": form.get("note", ""),
        "revision": int(revision) if revision.isdecimal() else revision,
    }
    with _rewording_pattern_errors(grants, "grants"):
        edited = await visit.call("PATCH", _path(visit), params, returns=EditedKeyOut)
    if edited["warnings"]:
        words = _description_of(edited)
        words["warnings"] += edited["warnings"]
        return await visit.render("key.html", shown=edited, trust_text=trust_text, words=words, is_saved=True)
    return visit.redirect(f"/console/access/{old['id']}", "key-saved")


def _path(visit: Visit) -> str:
    return f"/v1/keys/{quote(visit.path_params['key'], safe='')}"


def _description_of(key: KeyOut) -> dict[str, list[str]]:
    return {"sentences": [*describe_key(key["grants"], key["trusts"])], "warnings": [*trust_warnings(key["trusts"])]}


def _split_patterns(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _read_grant(line: str) -> GrantOut:
    role, _, patterns = line.partition(":")
    return read_grant(f"{role.strip()}:{','.join(_split_patterns(patterns))}")


@contextmanager
def _rewording_pattern_errors(grants: list[GrantOut], first_field: str) -> Iterator[None]:
    """Reword an API error about a grant's patterns, so that it names the form field and quotes the invalid pattern.

    `first_field` is the form field from which the first grant came. All other grants came from the field `grants`.
    """
    try:
        yield
    except Problem as problem:
        place = _PATTERN_PATH.fullmatch(problem.document.get("field", ""))
        if place is None:
            raise
        position = int(place[1])
        detail = str(problem).removeprefix(f"{place[0]}: ")
        if place[2]:
            detail = f"{grants[position]['queues'][int(place[2])][:100]!r} is not valid: {detail}"
        raise invalid("grants" if position else first_field, detail, problem.document["remedy"]) from None


def _read_lines(form: dict[str, str], field: str, read: Callable[[str], _T]) -> list[_T]:
    try:
        return [read(line.strip()) for line in form.get(field, "").splitlines() if line.strip()]
    except ValueError as error:
        raise invalid(field, str(error), "") from None


PAGES = (Page("/console/access", show, post), Page("/console/access/{key}", show_key, edit))
