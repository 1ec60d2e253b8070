"""Compares a file with a cluster, and has a node check each definition that differs."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from functools import partial

from trimaran.cli.definitions.changes import Change, Request, changed_fields, diff_lines
from trimaran.cli.definitions.connection import OldNodeError, Progress, as_body
from trimaran.cli.definitions.consistency import conflicts
from trimaran.cli.definitions.deletions import Deletions
from trimaran.cli.definitions.losses import counted, loss_by_update, messages
from trimaran.cli.definitions.owners import Owner, fields_of, recorded_scope, settings_of
from trimaran.cli.definitions.push import plan_target
from trimaran.cli.definitions.quotas import excesses
from trimaran.cli.definitions.reader import DefinitionsFile
from trimaran.cli.definitions.resources import DEFAULTS, Fields, InvalidError, Resource, definition, references
from trimaran.cli.definitions.scope import Scope
from trimaran.cli.definitions.state import ClusterState
from trimaran.cli.definitions.topics import is_tag, topic_request
from trimaran.cli.definitions.writer import dotted
from trimaran.cli.terminal.client import Client, Refused
from trimaran.cli.terminal.output import UsageError
from trimaran.storage.roles import matcher
from trimaran.tasks.retries import DEFAULT_ATTEMPTS_TAG, AttemptLimits


class Plan:
    """The changes that make a cluster match a file.

    Attributes:
        defined: The file's resources, with the missing parents that are in its scope.
        final: All definitions after the changes.
        extra: The resources that only `prune` would delete.
        foreign: The resources in the file's scope that it lacks, but that belong to other files or to programs.
        skipped: The subscriptions that wait for another team's topic or queue.
        not_compared: The resources and credentials that the access key may check, but not read.
    """

    def __init__(
        self,
        client: Client,
        file: DefinitionsFile,
        *,
        prune: bool,
        skip_missing: bool = False,
        take_over: bool = False,
        read_only: bool = False,
    ) -> None:
        """Change nothing. Raises `UsageError` with the file's errors, and other kinds of `CommandError`.

        `read_only` accepts an access key that could not make the changes.
        """
        # A failed export leaves such an empty file.
        if prune and not file.resources and file.scope == ["*"]:
            raise UsageError(f"{file.name} defines nothing, so --prune would delete everything. Check the file")
        self._client = client
        self._check_path = "/check?read_only=true" if read_only else "/check"
        self._take_over = take_over
        self.file = file
        state = self.state = ClusterState(client)
        scope = self._scope = Scope(state, file.scope)
        self.not_compared: list[str] = []
        self.skipped = set(filter(self._lacks_foreign_part, file.resources) if skip_missing else ())
        self.defined = {each: fields for each, fields in file.resources.items() if each not in self.skipped}
        self.defined |= {each: {} for each in file.parents - state.definitions.keys() if scope.covers(each.name)}
        unwanted, self.foreign = scope.undefined(file.resources.keys() | file.parents)
        deleted, self.extra = (unwanted, set()) if prune else (set(), unwanted)
        self.final = {each: fields for each, fields in state.definitions.items() if each not in deleted}
        self.final |= {each: self._wanted(each) for each in self.defined}
        results = Progress("definitions checked", len(self.defined)).run(self._try_planning, self.defined)
        file.reject([*(each for each in results if isinstance(each, InvalidError)), *self._conflicts(deleted)])
        file.reject(list(excesses(state, self.final)))
        changes = [each for each in results if isinstance(each, Change)]
        deletions = Deletions(client, state, self.final)
        for change in changes:
            if (owner := state.owner(change.resource)).is_other_file(file.scope):
                change.disruptions.append(f"belongs to the file with the scope {', '.join(owner.scope)}")
            if (change.action, change.resource.kind) == ("update", "subscription"):
                change.disruptions += deletions.cut_off_subscriber(change.resource)
        changes += deletions.plan(deleted)
        self.not_compared += deletions.not_compared + (["schedules"] if prune and "schedule" in state.hidden else [])
        self.changes = sorted(changes, key=lambda change: change.resource.position)

    @property
    def messages_dropped(self) -> int:
        """An upper bound for the messages that the changes drop, including the waiting steps of workflows."""
        return sum(change.loss.messages for change in self.changes if change.loss)

    @property
    def consequences(self) -> list[str]:
        """The reasons to ask for confirmation, as phrases that begin with a verb."""
        dropped = [f"drops up to {messages(self.messages_dropped)}"] if self.messages_dropped else []
        count = sum(bool(each.disruptions or (each.loss and not each.loss.messages)) for each in self.changes)
        disrupted = [f"disrupts consumers, workflows or other teams in {counted(count, 'change')}"] if count else []
        emptied = ["deletes everything that the file owns"] if self.changes and not self.file.resources else []
        return dropped + disrupted + emptied

    @property
    def shared(self) -> set[Resource]:
        """The file's resources that stay with another file. A subscription moves to the file of its queue."""
        found = set()
        for resource, fields in () if self._take_over else self.defined.items():
            owner = self.state.owner(resource)
            queue = fields.get("queue") if resource.kind == "subscription" and self.file.scope != ["*"] else None
            moves = queue and self._scope.covers(queue) and not matcher(owner.scope)(queue)
            if owner.is_other_file(self.file.scope) and not moves:
                found.add(resource)
        return found

    def new_owners(self) -> dict[Resource, Owner]:
        """Return the records that are to be written for the file's resources. Quotas have none."""
        scope = recorded_scope(self.file.scope)
        found = {}
        for resource in self.defined.keys() - self.shared if self.state.has_owners else ():
            old = self.state.owner(resource)
            kept_pause = old.file_settings & {"paused"} & self.final[resource].keys()
            given = settings_of(resource.kind, self.defined[resource])
            new = old._replace(scope=scope, file_settings=kept_pause.union(given))
            if new != old and resource.kind != "quota":
                found[resource] = new
        return found

    def _lacks_foreign_part(self, resource: Resource) -> bool:
        if resource.kind != "subscription" or resource in self.state.definitions:
            return False
        parts = (Resource("topic", resource.name), *references(self.file.resources[resource]).values())
        return any(each not in self.state.definitions and not self._scope.covers(each.name) for each in parts)

    def _wanted(self, resource: Resource) -> Fields:
        given = self.defined[resource]
        if resource.kind == "push":
            return given
        # A deployment must not end a pause that an operator has begun, nor undo the settings of a running program.
        kept = {"paused", *self.state.owner(resource).program_settings}
        current = settings_of(resource.kind, self.state.definitions.get(resource, {}))
        others = {name: value for name, value in current.items() if name in kept}
        wanted = fields_of(others | settings_of(resource.kind, given))
        # A node reports an unknown value, which has no label.
        if given.get("dedup_scope", "topic") != "topic":
            wanted["dedup_scope"] = given["dedup_scope"]
        return definition(resource.kind, wanted)

    def _conflicts(self, deleted: Collection[Resource]) -> Iterator[InvalidError]:
        state = self.state
        # A program's subscription outlasts its queue, which that program may create again.
        final = {
            resource: fields
            for resource, fields in self.final.items()
            if resource in self.defined
            or not (state.owner(resource).is_program and references(fields).get("queue") in deleted)
        }
        yield from conflicts(state.definitions, final, state.subscribed - state.queues.keys(), self._scope.covers)
        for resource in self.defined.keys() & state.definitions.keys():
            if resource.kind == "subscription" and self._takes_subscription(resource):
                queue = state.definitions[resource]["queue"]
                yield InvalidError(resource.table, f"the queue {queue} of another team has this one. Use another name")

    def _takes_subscription(self, resource: Resource) -> bool:
        """Whether the file would redirect another team's subscription to a queue of its own."""
        queue = self.defined[resource].get("queue")
        return isinstance(queue, str) and bool(self._scope.covers(queue)) and not self._scope.includes(resource)

    def _try_planning(self, resource: Resource) -> Change | InvalidError | None:
        try:
            return self._plan(resource, self.state.definitions.get(resource), self.final[resource])
        except InvalidError as error:
            return error

    def _plan(self, resource: Resource, old: Fields | None, new: Fields) -> Change | None:
        if resource.kind == "push":
            return plan_target(
                resource, None if resource in self.state.unreadable else old, new, partial(self._check_target, resource)
            )
        if old is not None and not changed_fields(old, new):
            return None
        body = topic_request(old or {}, new) if resource.kind == "topic" else new
        response = self._check(resource, self._without_program_attributes(resource, body))
        if self.state.is_hidden(resource):
            self.not_compared.append(dotted(resource.table))
            return None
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

    def _without_program_attributes(self, resource: Resource, body: Fields) -> Fields:
        """Remove the kept attributes of programs from a request. Only those of a file must be known to SQS or SNS."""
        field = "labels" if resource.kind == "topic" else "sqs"
        given = settings_of(resource.kind, self.defined[resource])
        kept = self.state.owner(resource).program_settings - given.keys()
        members = body.get(field, {})
        checked = {name: text for name, text in members.items() if f"{field}.{name}" not in kept or is_tag(name)}
        return body | {field: checked} if members else body

    def _check_target(self, resource: Resource, body: Fields) -> Fields:
        response = self._check(resource, body)
        self.not_compared += [f"{dotted(resource.table)}.{name}" for name in response.get("not_compared", ())]
        return response

    def _check(self, resource: Resource, body: Fields) -> Fields:
        """Return a node's response to the check of a request. Raises `InvalidError`."""
        try:
            return self._client.request("POST", resource.path + self._check_path, as_body(body), returns=dict)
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
