"""Routes that create, list and revoke access keys, and that rotate the SNS signing key."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from aiohttp import web

from trimaran.api.access.key_cache import KEYS
from trimaran.api.access.new_keys import new_id, new_secret
from trimaran.api.access.sealing import SealError
from trimaran.api.access.signing import certificate_path
from trimaran.api.gateway.context import CONTEXT
from trimaran.api.gateway.message_options import check_text
from trimaran.api.gateway.submit import submit
from trimaran.api.http.fields import Time, describe, text
from trimaran.api.http.problem import SERVER, Problem, invalid
from trimaran.api.http.request import RequestBody, read, respond
from trimaran.api.http.times import timestamp
from trimaran.api.openapi.route import KEY, Route
from trimaran.storage.limits import ACCESS_NOTE_BYTES_MAX, ACCESS_PATTERN_STARS_MAX, ACCESS_PATTERNS_MAX
from trimaran.storage.operations import refusals
from trimaran.storage.operations.access_keys import (
    CreateAccessKey,
    ListAccessKeys,
    RevokeAccessKey,
)
from trimaran.storage.records import AccessKey
from trimaran.storage.rights import Right
from trimaran.storage.roles import ADMIN, ALL_QUEUES, KEY_ID, ROLES, is_pattern

Role = Literal["monitor", "viewer", "producer", "consumer", "manager", "admin"]


Patterns = Annotated[
    list[Annotated[str, describe("A pattern of queue names; * matches any characters.")]],
    msgspec.Meta(min_length=1, max_length=ACCESS_PATTERNS_MAX),
]


class KeyIn(RequestBody):
    """An access key to create."""

    roles: Annotated[list[Role], msgspec.Meta(min_length=1)]
    queues: Patterns = msgspec.field(default_factory=lambda: [ALL_QUEUES])
    note: Annotated[str, text(ACCESS_NOTE_BYTES_MAX, least=0)] = ""


class KeyOut(msgspec.Struct):
    """An access key, without its secret."""

    id: str
    roles: list[Annotated[str, describe(enum=list(ROLES))]]
    queues: Patterns
    note: str
    created: Time
    last_used: Annotated[
        Time | None,
        describe("When it last authenticated a request on any node, to the minute; null if no use is recorded."),
    ]


class CreatedKeyOut(KeyOut):
    """A new access key. This is the only response that contains its secret."""

    secret: str


class KeysOut(msgspec.Struct):
    """All access keys, without their secrets."""

    keys: list[KeyOut]
    silent: Annotated[list[str], describe("Nodes that could not be asked for last_used. Their uses may be missing.")]


class RotationIn(RequestBody):
    """A rotation of the key that signs SNS notifications."""

    drop_old: Annotated[bool, describe("Stop serving the earlier certificates now, instead of in 24 hours.")] = False


class RotationOut(msgspec.Struct):
    """The new key that signs SNS notifications."""

    certificate_path: Annotated[str, describe("The path at which every node serves its certificate.")]


async def create_key(request: web.Request) -> web.Response:
    """Create an access key. The secret is returned only in this response."""
    params = await read(request, KeyIn)
    roles: list[str] = list(dict.fromkeys(params.roles))
    for position, pattern in enumerate(params.queues):
        if not is_pattern(pattern):
            detail = f"expected a queue name with at most {ACCESS_PATTERN_STARS_MAX} * wildcards"
            raise invalid(f"$.queues[{position}]", detail, "Use A-Z a-z 0-9 _ - . and *, such as orders-*.", 100)
    if ADMIN in roles and params.queues != [ALL_QUEUES]:
        raise invalid("$.queues", "an admin key always covers all queues", "Omit queues, or use the manager role.")
    check_text(params.note, ACCESS_NOTE_BYTES_MAX, "$.note", empty=True)
    key_id = new_id()
    secret = new_secret()
    ring = request.config_dict[KEYS]
    try:
        sealed = ring.seal(key_id, secret)
        outcome = (await submit(request, CreateAccessKey(key_id, sealed, roles, params.queues, params.note))).outcome
        # If this is a retry with the same Idempotency-Key, another gateway may have chosen the secret.
        secret = ring.unseal(outcome.key)
    except SealError as error:
        remedy = "Give every node the same seal key: see docs/operate/access-keys.md."
        raise Problem(409, "no-seal-key", "This node cannot create access keys", f"{error}.", remedy=remedy) from error
    return respond(request, CreatedKeyOut(**msgspec.structs.asdict(_key(outcome.key, {})), secret=secret), 201)


async def list_keys(request: web.Request) -> web.Response:
    """List access keys, without their secrets."""
    keys = await _keys(request)
    used_ms, silent = await request.config_dict[KEYS].uses.last_used()
    return respond(request, KeysOut([_key(key, used_ms) for key in keys], silent))


async def get_key(request: web.Request) -> web.Response:
    """Get an access key, without its secret."""
    key_id = _key_id(request)
    for key in await _keys(request):
        if key.id == key_id:
            used_ms, _ = await request.config_dict[KEYS].uses.last_used()
            return respond(request, _key(key, used_ms))
    title = "There is no such access key"
    remedy = "GET /v1/keys lists them."
    raise Problem(404, refusals.ACCESS_KEY_NOT_FOUND.replace("_", "-"), title, f"{title}.", remedy=remedy)


async def revoke_key(request: web.Request) -> web.Response:
    """Revoke an access key."""
    await submit(request, RevokeAccessKey(_key_id(request)))
    return web.Response(status=204, headers={"Server": SERVER})


async def rotate_signing_key(request: web.Request) -> web.Response:
    """Replace the key that signs SNS notifications."""
    params = await read(request, RotationIn)
    rotation = await request.config_dict[CONTEXT].signing_keys.prepare_rotation(drop_old=params.drop_old)
    await submit(request, rotation, keyed=False)
    return respond(request, RotationOut(certificate_path(rotation.certificate)))


async def _keys(request: web.Request) -> list[AccessKey]:
    outcome = (await submit(request, ListAccessKeys())).outcome
    return outcome.keys


def _key_id(request: web.Request) -> str:
    key_id = request.match_info["key"]
    if not KEY_ID.fullmatch(key_id):
        raise invalid("key", "not an access key id", "Use an id that `trimaran keys` lists.", 32)
    return key_id


def _key(key: AccessKey, used_ms: dict[str, int]) -> KeyOut:
    last_used = timestamp(used_ms[key.id]) if key.id in used_ms else None
    return KeyOut(key.id, key.roles, key.queues, key.note, timestamp(key.created_ms), last_used)


ROUTES = (
    Route("GET", "/v1/keys", list_keys, Right.ADMINISTER, None, {200: KeysOut}),
    Route("POST", "/v1/keys", create_key, Right.ADMINISTER, KeyIn, {201: CreatedKeyOut}, [KEY]),
    Route("GET", "/v1/keys/{key}", get_key, Right.ADMINISTER, None, {200: KeyOut}),
    Route("DELETE", "/v1/keys/{key}", revoke_key, Right.ADMINISTER, None, {204: None}, [KEY]),
    Route("POST", "/v1/cluster/signing-key", rotate_signing_key, Right.ADMINISTER, RotationIn, {200: RotationOut}),
)
