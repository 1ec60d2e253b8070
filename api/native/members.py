"""Members over HTTP: added, moved and removed, each answered when the change is committed. See
`cluster.raft.membership`.

Every request says how it shall be in the end, so that it may be repeated, on any node.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Right
from trimaran.api.http.fields import said
from trimaran.api.http.problem import Problem, invalid
from trimaran.api.http.request import SETTINGS, Wish, answer, read
from trimaran.api.input.addresses import NODE_NAME, Address, AddressError
from trimaran.api.native.submit import CLIENT
from trimaran.api.openapi.route import Route
from trimaran.cluster.raft.membership import ChangeRefusedError

_REFUSALS: dict[str, tuple[int, str, str]] = {
    # code: (status, title, remedy)
    "name_in_use": (409, "The name is in use", "Choose another name; an address is changed with PATCH."),
    "name_removed": (409, "The name was used before", "Choose a name that the cluster never had."),
    "address_in_use": (409, "The address is in use", "Give each node its own address."),
    "too_many_members": (409, "There are too many members", "Remove one first."),
    "not_a_member": (404, "There is no such member", "GET /v1/cluster shows the members."),
    "last_voter": (409, "The last voter cannot be removed", "Add another node first."),
    "no_majority_left": (409, "Too few would be left", "Bring the other nodes back first, or remove one that is gone."),
    "no_heir": (409, "Nobody can take over", "Wait until another voter has caught up, and ask again."),
    "no_raft_port": (409, "Nobody can join this node", "Restart it with --raft, and ask again."),
    "change_under_way": (409, "Another change is under way", "Ask again in a moment."),
}


class MemberIn(Wish):
    """Where the other nodes reach the member."""

    address: Annotated[str, said("HOST:PORT of its raft port")]


class MemberOut(msgspec.Struct):
    """A member that was added, moved or removed."""

    name: str
    address: str | UnsetType = UNSET


def _name(request: web.Request) -> str:
    name = request.match_info["member"]
    if not NODE_NAME.fullmatch(name):
        raise invalid("member", "this is no name for a node", "Use 1 to 32 letters, digits, - and _.", 32)
    return name


async def _address(request: web.Request) -> str:
    wish = await read(request, MemberIn)
    try:
        return str(Address.parse(wish.address))
    except AddressError as error:
        raise invalid("$.address", str(error), "Send HOST:PORT of the node's raft port.") from None


async def _change(
    request: web.Request, verb: Literal["add", "remove", "move"], name: str, address: str = ""
) -> web.Response:
    app = request.config_dict
    try:
        await app[CLIENT].change_members(verb, name, address, timeout_ms=app[SETTINGS].request_timeout_ms)
    except ChangeRefusedError as refused:
        status, title, remedy = _REFUSALS[refused.code]
        raise Problem(status, refused.code.replace("_", "-"), title, f"{refused.detail}.", remedy=remedy) from None
    return answer(request, MemberOut(name, address or UNSET))


async def add_member(request: web.Request) -> web.Response:
    """Add a member: it learns until it holds everything, and then becomes a voter by itself."""
    return await _change(request, "add", _name(request), await _address(request))


async def move_member(request: web.Request) -> web.Response:
    """Change a member's address."""
    return await _change(request, "move", _name(request), await _address(request))


async def remove_member(request: web.Request) -> web.Response:
    """Remove a member for good: its name never will be one again."""
    return await _change(request, "remove", _name(request))


_MEMBER = "/v1/cluster/members/{member}"
ROUTES = (
    Route("PUT", _MEMBER, add_member, Right.ADMINISTER, MemberIn, {200: MemberOut}),
    Route("PATCH", _MEMBER, move_member, Right.ADMINISTER, MemberIn, {200: MemberOut}),
    Route("DELETE", _MEMBER, remove_member, Right.ADMINISTER, None, {200: MemberOut}),
)
