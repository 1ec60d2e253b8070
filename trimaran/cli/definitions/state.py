"""Reads the definitions of a cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from trimaran.api.responses import QueueOut, QuotasOut, TopicOut
from trimaran.cli.definitions.connection import OldNodeError, Progress
from trimaran.cli.definitions.push import exported_target
from trimaran.cli.definitions.resources import Fields, Resource, definition, references
from trimaran.cli.definitions.topics import topic_fields
from trimaran.cli.terminal.client import Client, Refused, path_of
from trimaran.storage.roles import matcher
from trimaran.storage.subscription_queues import is_subscription_queue
from trimaran.tasks.retries import DEFAULT_ATTEMPTS_TAG, AttemptLimits
from trimaran.tasks.schedules import periodic_task

_SNS_QUEUES = "queues of such subscriptions"


class ClusterState:
    """The resources that the access key can see.

    *Unmanaged* resources belong to running programs. They are neither exported nor pruned, but a file may define them.
    """

    def __init__(self, client: Client) -> None:
        """Raises `CommandError`."""
        self._client = client
        self.definitions: dict[Resource, Fields] = {}
        self.unmanaged: dict[Resource, str] = {}
        self.queues = {each["queue"]: each for each in client.pages("/v1/queues", "queue", returns=QueueOut)}
        self.unreadable: set[Resource] = set()
        """Push targets that were encrypted with another seal key."""
        self._add_queues()
        self._add_push_targets()
        self._add_topics()
        self._add_schedules()
        self._has_quotas = self._add_quotas()

    def managed(self, scope: Sequence[str]) -> dict[Resource, Fields]:
        """Return the definitions that a file with this scope is responsible for."""
        is_in_scope = matcher(scope)
        return {
            resource: fields
            for resource, fields in self.definitions.items()
            if is_in_scope(resource.name) and resource not in self.unmanaged
        }

    def omissions(self, scope: Sequence[str]) -> list[str]:
        """Describe the configuration that `managed` leaves out."""
        is_in_scope = matcher(scope)
        counts = Counter(reason for each, reason in self.unmanaged.items() if is_in_scope(each.name))
        del counts[_SNS_QUEUES]
        quotas = [] if self._has_quotas else ["quotas, which need an admin key"]
        return [f"{reason} ({count:,})" for reason, count in counts.items()] + quotas

    def _add(self, resource: Resource, fields: Fields, unmanaged: str = "") -> None:
        self.definitions[resource] = definition(resource.kind, fields)
        if unmanaged:
            self.unmanaged[resource] = unmanaged

    def _add_queues(self) -> None:
        targets = {each["settings"]["dead_letter_queue"] for each in self.queues.values()}
        for name, queue in self.queues.items():
            settings = queue["settings"]
            # Task workers raise attempts_max for tasks with a limit of their own, and keep the queue's in a tag.
            tags = {tag: text for tag, text in settings["tags"].items() if tag != DEFAULT_ATTEMPTS_TAG}
            fields = settings | {"attempts_max": AttemptLimits.of(settings).default, "tags": tags}
            is_temporary = settings.get("delete_unused_after_ms") and name not in targets
            reason = "queues that delete themselves" if is_temporary else ""
            self._add(Resource("queue", name), fields, _SNS_QUEUES if is_subscription_queue(name) else reason)

    def _add_topics(self) -> None:
        topics = self._client.pages("/v1/topics", "topic", returns=TopicOut)
        for topic in topics:
            self._add(Resource("topic", topic["topic"]), topic_fields(topic))
        names = [topic["topic"] for topic in topics if topic["subscriptions"]]
        for subscriptions in Progress("topics read", len(names)).run(self._read_subscriptions, names):
            for each in subscriptions:
                if "sns_envelope" not in each:
                    raise OldNodeError
                reason = ""
                if is_subscription_queue(each["queue"]):
                    reason = "SNS subscriptions of HTTP endpoints"
                elif not each["queue_exists"] or Resource("queue", each["queue"]) in self.unmanaged:
                    reason = "subscriptions of queues that are missing or delete themselves"
                self._add(Resource("subscription", each["topic"], each["subscription"]), each, reason)

    def _read_subscriptions(self, topic: str) -> list[Fields]:
        return self._list(path_of("topic", topic, "subscriptions"), "subscription")

    def _add_schedules(self) -> None:
        for each in self._client.pages("/v1/schedules", "schedule", returns=dict):
            reason = "schedules of periodic tasks" if periodic_task(each) else ""
            if any(target in self.unmanaged for target in references(each).values()):
                reason = "schedules of queues that delete themselves"
            self._add(Resource("schedule", each["schedule"]), each, reason)

    def _add_push_targets(self) -> None:
        for each in self._list("/v1/push-targets", "queue"):
            resource = Resource("push", each["queue"])
            queue = Resource("queue", each["queue"])
            if queue in self.definitions and not is_subscription_queue(queue.name):
                self.definitions[resource] = exported_target(each)
                self.unreadable |= set() if each["url"] else {resource}
                self.unmanaged.pop(queue, None)  # a queue with a target never deletes itself

    def _add_quotas(self) -> bool:
        try:
            quotas = self._client.request("GET", "/v1/quotas", returns=QuotasOut)["quotas"]
        except Refused as refused:
            if refused.status != 403:
                raise
            return False
        for each in quotas:
            self._add(Resource("quota", each["pattern"]), dict(each["limits"]))
        return True

    def _list(self, path: str, key: str) -> list[Fields]:
        """Read a list. It is empty if its topic has just been deleted, or if the cluster is too old to have it."""
        try:
            return self._client.pages(path, key, returns=dict)
        except Refused as refused:
            if refused.status != 404 and refused.slug != "upgrade-not-finished":
                raise
            return []
