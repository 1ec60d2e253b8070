"""What happens around every action: its rights, its audit record, its stored response, and the run of its plan."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from inspect import isawaitable
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from trimaran.api.access.audit import add_details, note_no_change
from trimaran.api.access.authentication import audited, check_route, forbidden
from trimaran.api.access.declarations import DECLARING_ROUTES
from trimaran.api.access.rights import AUDITED_RIGHTS, needs_in_path
from trimaran.api.gateway.submitter import keyed_for
from trimaran.api.http.problem import Problem, refused
from trimaran.api.input.effects import phrases_of, sentence_of
from trimaran.api.management.calls import Call
from trimaran.api.management.plans import EffectsOut, Plan
from trimaran.api.management.stored_responses import find_response, store_response
from trimaran.api.openapi.route import Route
from trimaran.cluster.audit import Detail
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.command import level_of
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.refusals import UPGRADE_NOT_FINISHED, Refused
from trimaran.storage.operations.responses import StoredResponse, StoreResponse
from trimaran.storage.rights import Right

TRIES_MAX = 10
AUDITED_EFFECTS_MAX = 20
_RESPONSE_PIECE = -1
"""The `RequestKey.piece` of a stored response, which no operation has."""


class Result(NamedTuple):
    """The status of a call, and its response body or None."""

    status: int
    document: Any


type Run = Callable[[], Awaitable[Result]]


async def authorized(call: Call, route: Route, names: Mapping[str, str], run: Run, right: Right) -> Result:
    """Run a call if its key has `right` on the `names` in the path. Audit a change, or its refusal."""
    if call.is_dry_run or route.method == "GET" or route.right not in AUDITED_RIGHTS:
        check_route(call.grant, route.method, right, names)
        return await run()

    async def change() -> Result:
        # A key that may only read a resource can still declare it as it is (`api.access.declarations`).
        need = needs_in_path(right, names)[0]
        reads = DECLARING_ROUTES.get((route.method, route.path), right)
        may_read = call.grant.allows(need._replace(right=reads))
        check_route(call.grant, route.method, reads if may_read else right, names)
        try:
            return await run()
        except Problem as problem:
            # An invalid request, or one for a missing resource, is no such declaration.
            if problem.status in (400, 404, 413, 415) and not call.grant.allows(need):
                raise forbidden(call.grant, need) from None
            raise

    named = [*names.values(), "", ""]
    return await audited(call.request, change, route.handler.__name__.replace("_", " "), named[0], named[1])


async def once(call: Call, run: Run) -> Result:
    """Give a retry the first response. Its action would read a later state, and might be refused."""
    if call.key is None or call.grant.error is not None or call.is_dry_run:
        return await run()
    keyed = keyed_for(call.grant, replace(call.key, piece=_RESPONSE_PIECE), StoreResponse(None))
    if (stored := await find_response(call.request, keyed)) is not None:
        note_no_change(call.request)
        return Result(stored.status, msgspec.msgpack.decode(stored.document) if stored.document else None)
    result = await run()
    document = b"" if result.document is None else msgspec.msgpack.encode(result.document)
    # The call has taken effect. If its response cannot be stored, a retry relies on the key of its operation.
    with suppress(ClusterError):
        await store_response(call.request, keyed, StoredResponse(result.status, document))
    return result


async def carry_out(
    call: Call, make_plan: Callable[[], Awaitable[Plan[Any]]], result_of: Callable[[Any, Any], Result]
) -> Result:
    """Preview a plan, or demand its confirmation and submit it. After a conflict, plan again.

    `result_of` takes the operation's outcome and the response body.
    """
    for _ in range(TRIES_MAX):
        plan = await make_plan()
        operation = plan.operation
        if call.is_dry_run:
            if plan.subject is not None:
                await call.run(plan.subject)
            if operation is not None:
                await check_admissible(call, operation)
            return Result(200, EffectsOut.of(plan.effects, dry_run=True))
        # A missing right is refused first, when the operation is submitted.
        if not call.confirmation.covers(plan.effects) and (operation is None or call.may_submit(operation)):
            raise _unconfirmed(EffectsOut.of(plan.effects, dry_run=False))
        try:
            outcome = None if operation is None else await call.run(operation, as_problem=plan.as_problem)
        except Problem as problem:
            if problem.slug != plan.conflict.replace("_", "-"):
                raise
        else:
            changed = [
                Detail(each.kind, new=each.resource or "hidden") for each in plan.effects if each.changes_resource
            ]
            add_details(call.request, *changed[:AUDITED_EFFECTS_MAX])
            document = None if plan.finish is None else plan.finish(outcome)
            return result_of(outcome, await document if isawaitable(document) else document)
    raise refused(Refused(plan.conflict))


async def check_admissible(call: Call, operation: Operation) -> None:
    """Raise `Problem` if an operation needs a higher level, or has names in several shards."""
    router = call.router
    if 0 < router.status().level < level_of(operation):
        raise refused(Refused(UPGRADE_NOT_FINISHED, level_of(operation)))
    names = operation.resource_names
    if len(set(map(router.routes.shard_of, names))) > 1 and (no := await router.check_shards(names, call.timeout_ms)):
        raise refused(no)


def _unconfirmed(listed: EffectsOut) -> Problem:
    return Problem(
        409,
        "confirmation-required",
        "This request needs confirmation",
        sentence_of(phrases_of(listed.effects)),
        remedy="Nothing was changed. If this is meant, repeat the request with the query parameter confirm=true.",
        effects=listed.effects,
        confirm=listed.confirm,
    )
