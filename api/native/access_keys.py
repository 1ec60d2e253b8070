"""Access keys over HTTP: made, listed, revoked. A secret is shown once, in the answer to the request that made it."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from aiohttp import web

from trimaran.api.access.authentication import KEYS
from trimaran.api.access.new_keys import new_id, new_secret
from trimaran.api.access.rights import Right
from trimaran.api.access.sealing import SealError
from trimaran.api.http.fields import Time, said, text
from trimaran.api.http.problem import SERVER, Problem, invalid
from trimaran.api.http.request import Wish, answer, read
from trimaran.api.http.times import timestamp
from trimaran.api.native.message_options import check_text
from trimaran.api.native.submit import submit
from trimaran.api.openapi.route import KEY, Route
from trimaran.storage.limits import ACCESS_NOTE_BYTES_MAX, ACCESS_PATTERN_STARS_MAX, ACCESS_PATTERNS_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.access_keys import (
    CreateAccessKey,
    ListAccessKeys,
    RevokeAccessKey,
)
from trimaran.storage.records import AccessKey
from trimaran.storage.roles import ADMIN, ALL_QUEUES, KEY_ID, ROLES, is_pattern

Role = Literal["monitor", "viewer", "producer", "consumer", "manager", "admin"]


Patterns = Annotated[
    list[Annotated[str, said("Names of queues; * stands for any characters.")]],
    msgspec.Meta(min_length=1, max_length=ACCESS_PATTERNS_MAX),
]


class KeyIn(Wish):
    """A key to make."""

    roles: Annotated[list[Role], msgspec.Meta(min_length=1)]
    queues: Patterns = msgspec.field(default_factory=lambda: [ALL_QUEUES])
    note: Annotated[str, text(ACCESS_NOTE_BYTES_MAX, least=0)] = ""


class KeyOut(msgspec.Struct):
    """An access key, without its secret."""

    id: str
    roles: list[Annotated[str, said(enum=list(ROLES))]]
    queues: Patterns
    note: str
    created: Time


class KeyMadeOut(KeyOut):
    """A new access key: the one time that its secret is shown."""

    secret: str


class KeysOut(msgspec.Struct):
    """All access keys, without their secrets."""

    keys: list[KeyOut]


async def create_key(request: web.Request) -> web.Response:
    """Make an access key, and tell its secret: nobody ever will again."""
    wish = await read(request, KeyIn)
    roles: list[str] = list(dict.fromkeys(wish.roles))
    for position, pattern in enumerate(wish.queues):
        if not is_pattern(pattern):
            said = f"a name of a queue is needed, with at most {ACCESS_PATTERN_STARS_MAX} stars for any characters"
            raise invalid(f"$.queues[{position}]", said, "Use A-Z a-z 0-9 _ - . and *, such as orders-*.", 100)
    if ADMIN in roles and wish.queues != [ALL_QUEUES]:
        raise invalid("$.queues", "an admin's key is for all queues", "Leave them out, or make it a manager's.")
    check_text(wish.note, ACCESS_NOTE_BYTES_MAX, "$.note", empty=True)
    key_id, secret = new_id(), new_secret()
    ring = request.config_dict[KEYS]
    try:
        sealed = ring.seal(key_id, secret)
        outcome = (await submit(request, CreateAccessKey(key_id, sealed, roles, wish.queues, wish.note))).outcome
        # Repeated under its Idempotency-Key, it is another gateway that has chosen the secret.
        secret = ring.unseal(outcome.key)
    except SealError as error:
        remedy = "See docs/security.md, The seal key."
        raise Problem(409, "no-seal-key", "Keys cannot be made here", f"{error}.", remedy=remedy) from error
    return answer(request, KeyMadeOut(**msgspec.structs.asdict(_key(outcome.key)), secret=secret), 201)


async def list_keys(request: web.Request) -> web.Response:
    """List access keys, without their secrets."""
    return answer(request, KeysOut([_key(key) for key in await _keys(request)]))


async def get_key(request: web.Request) -> web.Response:
    """One access key, without its secret."""
    key_id = _key_id(request)
    for key in await _keys(request):
        if key.id == key_id:
            return answer(request, _key(key))
    title, remedy = "There is no such access key", "GET /v1/keys lists them."
    raise Problem(404, refusals.ACCESS_KEY_NOT_FOUND.replace("_", "-"), title, f"{title}.", remedy=remedy)


async def revoke_key(request: web.Request) -> web.Response:
    """Revoke an access key: from now on it opens nothing."""
    await submit(request, RevokeAccessKey(_key_id(request)))
    return web.Response(status=204, headers={"Server": SERVER})


async def _keys(request: web.Request) -> list[AccessKey]:
    outcome = (await submit(request, ListAccessKeys())).outcome
    return outcome.keys


def _key_id(request: web.Request) -> str:
    key_id = request.match_info["key"]
    if not KEY_ID.fullmatch(key_id):
        raise invalid("key", "this is no id of a key", "Ids are capital letters and digits, as `keys create` told.", 32)
    return key_id


def _key(key: AccessKey) -> KeyOut:
    return KeyOut(key.id, key.roles, key.queues, key.note, timestamp(key.created_ms))


ROUTES = (
    Route("GET", "/v1/keys", list_keys, Right.ADMINISTER, None, {200: KeysOut}),
    Route("POST", "/v1/keys", create_key, Right.ADMINISTER, KeyIn, {201: KeyMadeOut}, [KEY]),
    Route("GET", "/v1/keys/{key}", get_key, Right.ADMINISTER, None, {200: KeyOut}),
    Route("DELETE", "/v1/keys/{key}", revoke_key, Right.ADMINISTER, None, {204: None}, [KEY]),
)
