"""All routes of a node: each module's `ROUTES`, joined for the server, for authorization and for /openapi.json."""

from msgspec.structs import replace

from trimaran.api.access.authentication import AUTHORIZES
from trimaran.api.aws import endpoint
from trimaran.api.monitoring import health
from trimaran.api.monitoring.metrics import routes as metrics
from trimaran.api.native import (
    adoptions,
    checks,
    owners,
    push,
    queues,
    quotas,
    redrive,
    registrations,
    retries,
    schedules,
    search,
    temporary_keys,
    topics,
)
from trimaran.api.native.admin import access_keys, audit, backup, cluster, encryption, members, upgrade
from trimaran.api.native.admin.shards import routes as shards
from trimaran.api.native.consumers import holders, live
from trimaran.api.native.messages import (
    browse,
    inspection,
    matching,
    publish,
    receive,
    release,
    send,
    settle,
    simple,
    transactions,
)
from trimaran.api.native.overview import flow
from trimaran.api.native.problems import report
from trimaran.api.native.workflows import control, results, state, upload
from trimaran.api.openapi import document
from trimaran.api.openapi.route import DocumentedRoute
from trimaran.api.stream import endpoint as stream_endpoint
from trimaran.storage.rights import Right

ROUTES: tuple[DocumentedRoute, ...] = (
    # Routes are matched in this order, so the most frequent come first.
    *send.ROUTES,
    *receive.ROUTES,
    *settle.ROUTES,
    *inspection.ROUTES,
    *queues.ROUTES,
    *transactions.ROUTES,
    *results.ROUTES,
    *upload.ROUTES,
    *state.ROUTES,
    *control.ROUTES,
    *redrive.ROUTES,
    *retries.ROUTES,
    *matching.ROUTES,
    *release.ROUTES,
    *publish.ROUTES,
    *topics.ROUTES,
    *schedules.ROUTES,
    *push.ROUTES,
    *registrations.ROUTES,
    *quotas.ROUTES,
    *checks.ROUTES,
    *owners.ROUTES,
    *adoptions.ROUTES,
    *audit.ROUTES,
    *report.ROUTES,
    *search.ROUTES,
    *flow.ROUTES,
    *holders.ROUTES,
    *live.ROUTES,
    *browse.ROUTES,
    *cluster.ROUTES,
    *members.ROUTES,
    *shards.ROUTES,
    *upgrade.ROUTES,
    *backup.ROUTES,
    *encryption.ROUTES,
    *access_keys.ROUTES,
    *temporary_keys.ROUTES,
    *simple.ROUTES,
    *health.ROUTES,
    *metrics.ROUTES,
    *document.ROUTES,
    *endpoint.ROUTES,
)
SERVED = (
    *ROUTES,
    *(replace(route, method="HEAD") for route in ROUTES if route.method == "GET" and route.right is not Right.RECEIVE),
    stream_endpoint.ROUTE,
)
"""`ROUTES`; HEAD for each GET that changes nothing (GET /receive_message takes a message); and the stream, which
OpenAPI cannot describe.
"""

RIGHTS = {(route.method, route.path): route.right for route in SERVED}
"""The minimum right that each route requires."""

INPUTS = {
    (route.method, route.path): route.input
    for route in SERVED
    if route.path.startswith("/v1/") or route.handler in {each.handler for each in simple.ROUTES}
    if not hasattr(route.handler, AUTHORIZES)
}
"""What the native routes read, except actions, which check that after the rights. Health checks and /metrics ignore the
parameters that monitors add.
"""
