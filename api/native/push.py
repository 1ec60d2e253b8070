"""Routes that set, show, test and delete push targets."""

import time
import uuid
from collections.abc import Callable, Mapping

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from trimaran.api.access.audit import add_details
from trimaran.api.access.sealing import SealError
from trimaran.api.gateway.context import CONTEXT
from trimaran.api.http.problem import Problem, invalid, refused
from trimaran.api.http.request import SETTINGS
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.parameters import After, Limit
from trimaran.api.management.plans import Plan
from trimaran.api.native.deletions import delete_push_target
from trimaran.api.native.problems.interruptions import stopped_resources
from trimaran.api.native.push_formats import (
    PushTargetIn,
    PushTargetOut,
    PushTargetsOut,
    PushTrialIn,
    PushTrialOut,
    SecretRotationIn,
    target_out,
)
from trimaran.api.native.stops import stopped_out
from trimaran.api.openapi.examples import AT, PUSH_SECRET, PUSH_URL, Example
from trimaran.api.openapi.route import Section
from trimaran.api.push.allow_list import ALLOW_REMEDY
from trimaran.api.push.endpoints import MASK, Endpoint, check_headers, open_endpoint, parse_url, seal_endpoint
from trimaran.api.push.payloads import Message, webhook_payload
from trimaran.api.push.responses import Kind
from trimaran.api.push.sender import SENDER, Destination
from trimaran.api.push.stored_targets import UNREADABLE
from trimaran.api.push.webhooks import is_secret, new_secret
from trimaran.cluster.audit import Detail
from trimaran.storage.authorities import of_push_target
from trimaran.storage.block import StoredMessage
from trimaran.storage.operations.authorities import Interruption
from trimaran.storage.operations.push.commands import PushTargetPut, PutPushTarget, ResumePushTarget
from trimaran.storage.operations.push.queries import GetPushTarget, ListPushTargets
from trimaran.storage.operations.receive import Delivery
from trimaran.storage.operations.refusals import MANAGED_BY_SNS, PUSH_TARGET_CHANGED, PUSH_TARGET_NOT_FOUND, Refused
from trimaran.storage.records.push import PushSettings, PushTarget
from trimaran.storage.rights import Right
from trimaran.storage.subscription_queues import is_subscription_queue

OLD_SECRETS_MAX = 4
TRIAL_TIMEOUT_MS_MAX = 15_000


@action("PUT /v1/queues/{queue}/push", Right.MANAGE, creates=True, has_owner=True)
async def put_push_target(call: Call, queue: str, body: PushTargetIn) -> Plan[PushTargetOut]:
    """Create or change a queue's push target, and make it active. The secret of a new target is returned only here."""
    await check_target(call, body)
    given = {name: value for name in body.__struct_fields__ if (value := getattr(body, name)) is not UNSET}
    given.pop("revision", None)
    limits = {name: given.pop(name) for name in ("timeout_ms", "concurrency", "format") if name in given}
    generated = new_secret()

    def edit(target: PushTarget | None) -> tuple[Endpoint, PushSettings]:
        old = _open(call, target) if target else None
        if old is None and body.url is UNSET:
            raise invalid("$.url", UNREADABLE if target else "a new target needs a URL", "Give the endpoint's URL.")
        endpoint = replace(old or Endpoint("", generated), **given)
        if old and old.headers and body.headers is UNSET and old.origin != endpoint.origin:
            detail = "the current headers may hold credentials, so they are not sent to another host"
            raise invalid("$.headers", detail, "Give the headers again, or remove them.")
        if old and old.secret != endpoint.secret:
            endpoint = replace(endpoint, old_secrets=[])
        return endpoint, replace(target.settings if target else PushSettings(b""), **limits)

    def shows_secret(put: PushTargetPut, stored: Endpoint) -> bool:
        return body.secret is UNSET and (put.created or stored.secret == generated)

    return await _change(call, queue, edit, shows_secret, keeps_health=False, revision=body.revision)


@action("POST /v1/queues/{queue}/push/rotate-secret", Right.MANAGE)
async def rotate_push_secret(call: Call, queue: str, body: SecretRotationIn) -> Plan[PushTargetOut]:
    """Replace a target's signing secret. During the overlap, requests are signed with the earlier secrets too."""
    _check_secret(body.secret)

    def edit(target: PushTarget | None) -> tuple[Endpoint, PushSettings]:
        if target is None:
            raise refused(Refused(PUSH_TARGET_NOT_FOUND))
        old = _readable(call, target)
        secret = body.secret or new_secret()
        if len(valid := earlier_secrets(old, secret, body.overlap_ms)) > OLD_SECRETS_MAX:
            remedy = "Wait until the oldest expires, or end them all with an overlap of 0."
            raise invalid("$.overlap_ms", f"{OLD_SECRETS_MAX} earlier secrets still sign", remedy, OLD_SECRETS_MAX)
        return replace(old, secret=secret, old_secrets=valid), target.settings

    return await _change(call, queue, edit, lambda *_: body.secret is UNSET, keeps_health=True)


def earlier_secrets(old: Endpoint, secret: str, overlap_ms: int) -> list[tuple[str, int]]:
    """Return the secrets that also sign after a rotation to `secret`, each with the end of its overlap."""
    now_ms = time.time_ns() // 1_000_000
    end_ms = now_ms + overlap_ms
    earlier = [(each, min(until_ms, end_ms)) for each, until_ms in (*old.old_secrets, (old.secret, end_ms))]
    return [(each, until_ms) for each, until_ms in earlier if until_ms > now_ms and each != secret]


@action("GET /v1/queues/{queue}/push", Right.MANAGE, local=True)
async def get_push_target(call: Call, queue: str) -> PushTargetOut:
    """Get a queue's push target and its health."""
    found = await call.run(GetPushTarget(queue))
    return _shown(call, found.target, await stopped_resources(call.request, f"push:{found.target.queue}"))


@action("GET /v1/push-targets", Right.LOOK, local=True)
async def list_push_targets(call: Call, limit: Limit = 250, after: After = "") -> PushTargetsOut:
    """List push targets by the name of their queue. Only managers see their URLs."""
    page = await call.run(ListPushTargets(after, limit))
    stopped = await stopped_resources(call.request)
    targets = [_shown(call, each.target, stopped) for each in page.targets]
    return PushTargetsOut(targets)


@action("POST /v1/queues/{queue}/push/resume", Right.MANAGE)
async def resume_push_target(call: Call, queue: str) -> Plan[PushTargetOut]:
    """Make a disabled, probing or throttled target active. Messages that have failed still wait for their backoff."""
    return Plan(ResumePushTarget(queue), lambda put: _shown(call, put.target), subject=GetPushTarget(queue))


@action("POST /v1/queues/{queue}/push/test", Right.MANAGE)
async def test_push_target(call: Call, queue: str, body: PushTrialIn) -> PushTrialOut:
    """Send one signed trial request from this node. It has the message id 0, and does not affect the queue."""
    data = body.body.encode()
    target = (await call.run(GetPushTarget(_native(queue)))).target
    endpoint = _readable(call, target)
    await _check_url(call, endpoint.url)
    delivery = Delivery(0, 1, 1, time.time_ns() // 1_000_000)
    message = Message(delivery, 0, StoredMessage(memoryview(data), len(data)), str(uuid.uuid4()))
    began_s = time.monotonic()
    timeout_s = min(target.settings.timeout_ms, TRIAL_TIMEOUT_MS_MAX) / 1000
    result = await call.app[SENDER].post(Destination(endpoint), *webhook_payload(target, endpoint, message), timeout_s)
    duration_ms = round(1000 * (time.monotonic() - began_s))
    is_delivered = result.kind is Kind.DELIVERED
    node = call.router.node
    return PushTrialOut(is_delivered, result.status, result.reason, duration_ms, node, result.excerpt or UNSET)


def _shown(call: Call, target: PushTarget, stopped: Mapping[str, Interruption] = frozendict()) -> PushTargetOut:
    shown = target_out(target, endpoint := _open(call, target))
    if endpoint and not call.grant.may(Right.MANAGE, target.queue):
        shown.url = MASK
    if stop := stopped.get(of_push_target(target.queue).resource):
        shown.stopped = stopped_out(stop)
        shown.state = "stopped"
    if not call.app[SETTINGS].push_allow:  # without a pusher, the stored health never changes
        shown.reason = "push is off on this node, which was started without --push-allow"
    return shown


def _native(name: str) -> str:
    if is_subscription_queue(name):
        raise refused(Refused(MANAGED_BY_SNS))
    return name


async def current_endpoint(call: Call, queue: str) -> Endpoint | None:
    """Return the endpoint of a queue; None if there is none, or if this node cannot decrypt it."""
    try:
        target = await _find(call, _native(queue))
    except Problem as problem:
        if problem.status != 404:
            raise
        return None
    return _open(call, target) if target else None


async def check_target(call: Call, body: PushTargetIn, *, resolves: bool = True) -> None:
    """Validate a request that sets a target, and if `resolves`, its URL's addresses. Raises `Problem`."""
    _check_secret(body.secret)
    try:
        check_headers(body.headers or {})
    except ValueError as error:
        raise invalid("$.headers", str(error), "Correct or remove the header.") from None
    if body.url is not UNSET:
        await _check_url(call, body.url, resolves=resolves)


async def _check_url(call: Call, text: str, *, resolves: bool = True) -> None:
    try:
        url = parse_url(text)
    except ValueError as error:
        raise invalid("$.url", str(error), "Give a URL such as https://app.example/hooks/mail.") from None
    if MASK in (url.password, url.user):
        raise invalid("$.url", "its password is masked", "Give the password, or omit the URL to keep it.")
    if resolves and (refusal := await call.app[SENDER].check_url(url)) is not None:
        raise Problem(409, "push-not-allowed", "This URL may not be called", f"{refusal.value}.", remedy=ALLOW_REMEDY)


def _check_secret(secret: str | UnsetType) -> None:
    if secret is not UNSET and not is_secret(secret):
        raise invalid("$.secret", "expected whsec_ and 24 to 64 bytes in base64", "Omit it to get a random one.")


def _open(call: Call, target: PushTarget) -> Endpoint | None:
    return open_endpoint(call.app[CONTEXT].seal_file, target)


def _readable(call: Call, target: PushTarget) -> Endpoint:
    if (endpoint := _open(call, target)) is None:
        raise _seal_problem(UNREADABLE)
    return endpoint


def _seal_problem(cause: str) -> Problem:
    remedy = "Give every node the same seal key. If that key has been replaced, set the target again with its URL."
    return Problem(409, "push-seal-key", "This node cannot use the push target", f"{cause}.", remedy=remedy)


async def _find(call: Call, name: str) -> PushTarget | None:
    try:
        return (await call.run(GetPushTarget(name))).target
    except Problem as problem:
        if problem.slug != PUSH_TARGET_NOT_FOUND.replace("_", "-"):
            raise
    return None


async def _change(
    call: Call,
    name: str,
    edit: Callable[[PushTarget | None], tuple[Endpoint, PushSettings]],
    shows_secret: Callable[[PushTargetPut, Endpoint], bool],
    *,
    keeps_health: bool,
    revision: int | UnsetType = UNSET,
) -> Plan[PushTargetOut]:
    """Plan to store the result of `edit`.

    An outdated `revision` is left to the rules to refuse, because only they can recognise a retry.
    """
    old = await _find(call, _native(name))
    version = old.version if old else 0
    if revision is not UNSET and revision > version:
        raise refused(Refused(PUSH_TARGET_CHANGED))
    endpoint, settings = edit(old)
    # An unchanged endpoint keeps its bytes, by which the rules see that the target's other keys still apply.
    if old is None or _open(call, old) != endpoint:
        try:
            settings = replace(settings, endpoint=seal_endpoint(call.app[CONTEXT].seal_file, name, endpoint))
        except SealError as error:
            raise _seal_problem(str(error)) from None

    def finish(put: PushTargetPut) -> PushTargetOut:
        add_details(call.request, Detail("host", new=endpoint.origin))
        stored = _readable(call, put.target)
        return target_out(put.target, stored, with_secret=shows_secret(put, stored))

    operation = PutPushTarget(
        name, settings, version if revision is UNSET else revision, keeps_health, call.is_from_program
    )
    return Plan(operation, finish, conflict=PUSH_TARGET_CHANGED if revision is UNSET else "")


# Values for the examples.
_TARGET = {
    "queue": "hooks",
    "url": PUSH_URL,
    "timeout_ms": 15_000,
    "concurrency": 20,
    "header_names": ["X-Team"],
    "format": "body",
    "state": "active",
    "created": AT,
    "revision": 1_700_000_000_000,
}
_CHANGED = _TARGET | {"revision": 1_700_000_000_001}
_TRIAL = {"delivered": True, "status": 204, "reason": "HTTP 204 No Content", "duration_ms": 12, "node": "n1"}

ROUTES = Section.PUSH.routes(
    list_push_targets.route,
    Example("/v1/push-targets?limit=10", response={"push_targets": [_TARGET]}),
    put_push_target.route,
    Example(
        "/v1/queues/mails/push",
        {"url": PUSH_URL, "concurrency": 20, "headers": {"X-Team": "shop"}},
        201,
        _CHANGED | {"queue": "mails", "secret": PUSH_SECRET},
    ),
    get_push_target.route,
    Example("/v1/queues/hooks/push", response=_TARGET),
    rotate_push_secret.route,
    Example("/v1/queues/hooks/push/rotate-secret", {"overlap_ms": 3_600_000}),
    resume_push_target.route,
    Example("/v1/queues/hooks/push/resume", response=_CHANGED),
    test_push_target.route,
    Example("/v1/queues/hooks/push/test", {"body": "ahoy"}, response=_TRIAL),
    delete_push_target.route,
    Example("/v1/queues/hooks/push", status=204),
)
