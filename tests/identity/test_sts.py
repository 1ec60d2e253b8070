"""`AssumeRoleWithWebIdentity`, called with botocore, whose model validates the responses."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import botocore.session
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.identity.issuer import SUBJECT, SigningKey
from trimaran.api.identity.issuers import KEEP_S

SESSION = botocore.session.Session()


def client(site, service="sts", key="dummy", secret="dummy", token=None):
    url = f"http://127.0.0.1:{site.node.port}"
    config = Config(retries={"total_max_attempts": 1}, parameter_validation=False)
    return SESSION.create_client(service, "us-east-1", None, False, None, url, key, secret, token, config)


async def assume(site, **parameters):
    role = f"arn:aws:iam::000000000000:role/{site.key_id}"
    usual = {"RoleArn": role, "RoleSessionName": "pod", "WebIdentityToken": site.issuer.token()}
    given = {name: value for name, value in (usual | parameters).items() if value is not None}
    return await asyncio.to_thread(client(site).assume_role_with_web_identity, **given)


@pytest.mark.slow
async def test_assumed_role_can_use_sqs(site):
    role = await assume(site, DurationSeconds=900)
    key = role["Credentials"]
    assert timedelta(seconds=800) < key["Expiration"] - datetime.now(UTC) <= timedelta(seconds=901)
    assert role["SubjectFromWebIdentityToken"] == SUBJECT
    assert role["AssumedRoleUser"]["Arn"] == f"arn:aws:sts::000000000000:assumed-role/{site.key_id}/pod"
    sqs = client(site, "sqs", key["AccessKeyId"], key["SecretAccessKey"], key["SessionToken"])
    [url] = (await asyncio.to_thread(sqs.list_queues))["QueueUrls"]
    assert (await asyncio.to_thread(sqs.send_message, QueueUrl=url, MessageBody="x"))["MessageId"]


async def test_refusals_have_the_codes_of_sts(site):
    issuer = site.issuer
    for parameters, code, status, cause in (
        ({"WebIdentityToken": "x" * 40_000}, "InvalidIdentityToken", 400, "longer than"),
        ({"WebIdentityToken": SigningKey().sign(issuer.claims())}, "InvalidIdentityToken", 400, "not signed"),
        ({"WebIdentityToken": SigningKey().sign(issuer.claims())}, "Throttling", 400, "retry in 10 seconds"),
        ({"WebIdentityToken": issuer.token(aud="<a>\x00")}, "InvalidIdentityToken", 400, "aud is '<a>"),
        ({"WebIdentityToken": issuer.token(exp=time.time() - 99)}, "ExpiredTokenException", 400, "expired"),
        ({"WebIdentityToken": issuer.token("other")}, "AccessDenied", 403, "sub is 'other'"),
        ({"RoleArn": "arn:aws:iam::123456789012:role/billing"}, "AccessDenied", 403, "no access key"),
        ({"WebIdentityToken": None}, "ValidationError", 400, "WebIdentityToken"),
        ({"DurationSeconds": 899}, "ValidationError", 400, "from 900 to 43200"),
        ({"DurationSeconds": 43_201}, "ValidationError", 400, "from 900 to 43200"),
        ({"RoleSessionName": "<x>"}, "ValidationError", 400, "RoleSessionName"),
        ({"Policy": "{}"}, "ValidationError", 400, "Session policies"),
        ({"PolicyArns": [{"arn": "arn:aws:iam::aws:policy/x"}]}, "ValidationError", 400, "Session policies"),
    ):
        with pytest.raises(ClientError) as raised:
            await assume(site, **parameters)
        response = raised.value.response
        assert (response["Error"]["Code"], response["ResponseMetadata"]["HTTPStatusCode"]) == (code, status)
        assert cause in response["Error"]["Message"]


async def test_unreachable_issuer_is_an_error_that_sdks_retry(site, step):
    site.issuer.is_down = True
    step(KEEP_S)
    with pytest.raises(ClientError, match="IDPCommunicationError") as raised:
        await assume(site)
    assert raised.value.response["ResponseMetadata"]["HTTPStatusCode"] == 503


async def test_only_the_exchange_needs_no_signature(site):
    form = {"RoleArn": site.key_id, "RoleSessionName": "pod", "WebIdentityToken": site.issuer.token()}
    exchange = form | {"Action": "AssumeRoleWithWebIdentity"}
    for method, options, status in (
        ("POST", {"data": exchange}, 200),
        ("POST", {"params": exchange}, 200),
        ("GET", {"params": exchange}, 200),
        ("GET", {"params": form | {"Action": "ListQueues", "QueueNamePrefix": "AssumeRoleWithWebIdentity"}}, 403),
        ("POST", {"data": exchange, "chunked": True}, 200),
        ("POST", {"data": {"Action": "ListQueues"}, "chunked": True}, 403),
        ("POST", {"data": exchange | {"Padding": "x" * 70_000}, "chunked": True}, 413),
        ("POST", {"params": exchange, "data": {"Action": "ListQueues"}}, 403),
        ("POST", {"data": form | {"Action": "ListQueues", "QueueNamePrefix": "AssumeRoleWithWebIdentity"}}, 403),
        ("POST", {"data": exchange | {"Padding": "x" * 70_000}}, 403),
    ):
        async with site.node.http.request(method, "/", **options) as response:
            assert response.status == status, options


async def test_other_actions_of_sts_are_refused_as_such(site):
    with pytest.raises(ClientError, match="InvalidAction.*AssumeRoleWithWebIdentity"):
        await asyncio.to_thread(client(site).get_caller_identity)
