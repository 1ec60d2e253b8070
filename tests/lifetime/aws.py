"""The application's boto3 clients. SQS and SNS have no idempotency keys, so an outcome can stay unknown."""

import asyncio
import random
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.lifetime.client import Client
from tests.lifetime.contents import Content
from tests.lifetime.site import REQUEST_TIMEOUT_S
from tests.lifetime.violation import POLL_S, Violation

REGION, ACCOUNT = "us-east-1", "000000000000"
_CONFIG = Config(retries={"total_max_attempts": 1}, connect_timeout=2, read_timeout=REQUEST_TIMEOUT_S)


class ExpiredReceipt(Violation):
    """A FIFO queue has refused a receipt. That is correct if its lease may have ended."""


def encode_attributes(content: Content) -> dict[str, Any]:
    return {name: {"DataType": "String", "StringValue": value} for name, value in content.attributes.items()}


def decode_content(message: dict[str, Any]) -> Content:
    return Content(message["Body"], {name: each["StringValue"] for name, each in message["MessageAttributes"].items()})


class Aws:
    def __init__(self, client: Client) -> None:
        self._site, self._requests = client.site, client.requests
        self._clients: dict[tuple, Any] = {}

    async def attempt(self, service: str, action: str, queue: str = "", **arguments: Any) -> dict[str, Any] | None:
        """Make one call, and return its response, or None if its outcome is unknown."""
        site = self._site
        if site.members:
            url = site.url(random.choice(site.members))
            arguments |= {"QueueUrl": f"{url}/{ACCOUNT}/{queue}"} if queue else {}
            try:
                response = await asyncio.to_thread(getattr(self._client(service, url), action), **arguments)
            except BotoCoreError:
                pass
            except ClientError as error:
                if error.response["ResponseMetadata"]["HTTPStatusCode"] < 500 and not site.are_disks_full:
                    kind = ExpiredReceipt if "receipt handle has expired" in str(error) else Violation
                    raise kind(f"{service} {action} {queue}: {error}") from None
            else:
                self._requests[service] += 1
                return response
        await asyncio.sleep(POLL_S)
        return None

    async def call(self, service: str, action: str, queue: str = "", **arguments: Any) -> dict[str, Any]:
        """Repeat an idempotent call until it succeeds."""
        while (response := await self.attempt(service, action, queue, **arguments)) is None:
            pass
        return response

    def _client(self, service: str, url: str) -> Any:
        site = self._site
        identity = service, url, site.http  # the session changes with the key and the CA
        if identity not in self._clients:
            key_id, secret = site.key.split(":")
            credentials = {"aws_access_key_id": key_id, "aws_secret_access_key": secret}
            self._clients[identity] = boto3.client(
                service, REGION, endpoint_url=url, verify=str(site.ca), config=_CONFIG, **credentials
            )
        return self._clients[identity]
