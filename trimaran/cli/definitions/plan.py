"""Compares a file with a cluster, and has a node check each definition that differs."""

from __future__ import annotations

import re
from functools import partial

from trimaran.cli.definitions.changes import Change, Request, changed_fields, diff_lines
from trimaran.cli.definitions.connection import OldNodeError, Progress, as_body
from trimaran.cli.definitions.consistency import conflicts
from trimaran.cli.definitions.losses import loss_by_deletion, loss_by_update, loss_without_target
from trimaran.cli.definitions.push import plan_target
from trimaran.cli.definitions.reader import DefinitionsFile
from trimaran.cli.definitions.resources import DEFAULTS, Fields, InvalidError, Resource, definition, references
from trimaran.cli.definitions.state import ClusterState
from trimaran.cli.definitions.topics import topic_request
from trimaran.cli.terminal.client import Client, Refused
from trimaran.cli.terminal.output import UsageError
from trimaran.tasks.retries import DEFAULT_ATTEMPTS_TAG, AttemptLimits


class Plan:
    """The changes that make a cluster match a file.

    `final` has all definitions after the changes, and `extra` the resources that only `prune` would delete.
    """

    def __init__(self, client: Client, file: DefinitionsFile, *, prune: bool) -> None:
        """Change nothing. Raises `UsageError` with the file's errors, and other kinds of `CommandError`."""
        # A failed export leaves such an empty file.
        if prune and not file.resources and file.scope == ["*"]:
            raise UsageError(f"{file.name} defines nothing, so --prune would delete everything. Check the file")
        self._client = client
        self.file = file
        self.state = ClusterState(client)
        unwanted = self.state.managed(file.scope).keys() - file.resources.keys()
        deleted, self.extra = (unwanted, set()) if prune else (set(), unwanted)
        self.final = {each: fields for each, fields in self.state.definitions.items() if each not in deleted}
        self.final |= {each: self._wanted(each) for each in file.resources}
        results = Progress("definitions checked", len(file.resources)).run(self._try_planning, file.resources)
        file.reject(
            [
                *(each for each in results if isinstance(each, InvalidError)),
                *conflicts(self.state.definitions, self.final),
            ]
        )
        changes = [*(each for each in results if isinstance(each, Change)), *map(self._deletion, deleted)]
        self.changes = sorted(changes, key=lambda change: change.resource.position)

    @property
    def messages_dropped(self) -> int:
        """An upper bound for the messages that the changes drop."""
        return sum(change.loss.messages for change in self.changes if change.loss)

    def _wanted(self, resource: Resource) -> Fields:
        given = self.file.resources[resource]
        if resource.kind == "push":
            return given
        # A deployment must not end a pause that an operator has begun.
        return definition(resource.kind, {"paused": "paused" in self.state.definitions.get(resource, {})} | given)

    def _try_planning(self, resource: Resource) -> Change | InvalidError | None:
        try:
            return self._plan(resource, self.state.definitions.get(resource), self.final[resource])
        except InvalidError as error:
            return error

    def _plan(self, resource: Resource, old: Fields | None, new: Fields) -> Change | None:
        if resource.kind == "push":
            return plan_target(
                resource, None if resource in self.state.unreadable else old, new, partial(self._check, resource)
            )
        if old is not None and not changed_fields(old, new):
            return None
        body = topic_request(old or {}, new) if resource.kind == "topic" else new
        response = self._check(resource, body)
        if resource.kind == "schedule":  # a node stores time zones, cron expressions and bodies in one spelling
            new = definition("schedule", response["settings"])
        if old is None:
            return Change("create", resource, [Request("PUT", body)], diff_lines({}, new, list(new)))
        if not (names := changed_fields(old, new)):
            return None
        if resource.kind == "queue":
            return self._queue_update(resource, names, diff_lines(old, new, names))
        return Change("update", resource, [Request("PUT", body)], diff_lines(old, new, names))

    def _queue_update(self, resource: Resource, names: list[str], lines: list[str]) -> Change:
        queue = self.state.queues[resource.name]
        new = DEFAULTS["queue"] | self.final[resource]
        settings = queue["settings"]
        changed = {name: new[name] for name in names}
        if changed.keys() & {"attempts_max", "tags"}:
            changed |= _attempts_and_tags(AttemptLimits.of(settings), new)
        # The predicted loss also depends on the settings that do not change, so the request requires all settings to be
        # as they were read.
        request = Request("PATCH", changed | {"instead_of": settings})
        dead_letter_queue = self.final.get(Resource("queue", new["dead_letter_queue"] or ""))
        loss = loss_by_update(self._client, queue, changed, dead_letter_queue)
        return Change("update", resource, [request], lines, loss)

    def _deletion(self, resource: Resource) -> Change:
        if resource.kind != "queue":
            fields = self.final.get(Resource("queue", resource.name), {}) if resource.kind == "push" else {}
            loss = loss_without_target(self.state.queues[resource.name]) if "delete_unused_after_ms" in fields else None
            return Change("delete", resource, [Request("DELETE")], [], loss)
        queue = self.state.queues[resource.name]
        request = Request("DELETE", suffix=f"?last_id={queue['last_id']}")
        return Change("delete", resource, [request], [], loss_by_deletion(queue))

    def _check(self, resource: Resource, body: Fields) -> Fields:
        """Return a node's response to the check of a request. Raises `InvalidError`."""
        try:
            return self._client.request("POST", f"{resource.path}/check", as_body(body), returns=dict)
        except UnicodeEncodeError:
            raise InvalidError(resource.table, "a value is not valid Unicode: remove its lone surrogate") from None
        except Refused as refused:
            if refused.status in (404, 405):
                raise OldNodeError from refused
            if refused.status not in (400, 403, 409, 413):
                raise
            raise _as_invalid(resource, body, refused.problem) from refused


def _attempts_and_tags(current: AttemptLimits, new: Fields) -> Fields:
    """Return both settings, so that an `attempts_max` which task workers have raised stays raised."""
    attempts = new["attempts_max"]
    highest = current.highest
    if current.default < highest and 0 < attempts < highest:
        return {"attempts_max": highest, "tags": new["tags"] | {DEFAULT_ATTEMPTS_TAG: f"{attempts} of {highest}"}}
    return {"attempts_max": attempts, "tags": new["tags"]}


def _as_invalid(resource: Resource, body: Fields, problem: Fields) -> InvalidError:
    """Express a node's refusal in the file's terms."""
    field = problem.get("field", "")
    remedy = problem.get("remedy", "")
    detail = problem.get("detail", "").removeprefix(f"{field}: ").rstrip(".")
    if field.endswith("_ms") and "limit" in problem:
        detail = f"{detail} (in milliseconds)"
        remedy = ""
    field = field.replace("[...]", "").replace("$.labels", "$.sns")
    keys = [key.removesuffix("_ms") for key in re.findall(r"[./]([^./\[]+)", field)]
    if problem.get("type", "").endswith(":different-shards"):
        keys = [name for name, target in references(body).items() if target.name in detail.split()][-1:]
    return InvalidError((*resource.table, *keys), detail if "openapi" in remedy else f"{detail}. {remedy}".strip())
