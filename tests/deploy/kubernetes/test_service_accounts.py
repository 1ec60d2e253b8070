"""The manual's pods work without a secret, with the tokens of a real API server and a node from the chart."""

import asyncio
import os
import re
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import boto3
import pytest
import yaml
from botocore.exceptions import ClientError

from tests.deploy.kubernetes.control_plane import ControlPlane
from tests.deploy.kubernetes.kubelet import Kubelet
from tests.deploy.kubernetes.test_manual import Operator, documented, install
from tests.deploy.machines import Machines, run_sandboxed
from tests.deploy.pods import write_files
from tests.deploy.test_networks import SERVICE
from tests.programs import need
from tests.waiting import eventually
from trimaran import AsyncClient

pytestmark = [pytest.mark.processes, pytest.mark.extended]
SECTION = "Pods without a secret"
URL = f"https://{SERVICE['server_hostname']}:7700"


def test_kubernetes_pods_exchange_their_service_account_tokens(tmp_path):
    for program in ("helm", "kubectl", "etcd", "kube-apiserver", "kube-controller-manager"):
        need(program)
    run_sandboxed(scenario, tmp_path)


class Application:
    """The manual's pod, which the API server stores. This process takes the place of its container."""

    def __init__(self, operator: Operator, key_id: str) -> None:
        self._api, self._key_id = operator.api, key_id
        self.manifest = yaml.safe_load(documented("The Python client", "yaml")[0])

    async def create(self, name: str) -> None:
        self.manifest["metadata"]["name"] = name
        self._pod = await self._api.call("POST", "/api/v1/namespaces/shop/pods?fieldValidation=Strict", self.manifest)
        await self.renew_token()

    async def renew_token(self) -> None:
        mount = self._pod["spec"]["containers"][0]["volumeMounts"][0]
        (volume,) = (each for each in self._pod["spec"]["volumes"] if each["name"] == mount["name"])
        write_files(Path(mount["mountPath"]), await self._api.projected_files(self._pod, volume), 0o644)

    def environment(self):
        variables = {"AWS_EC2_METADATA_DISABLED": "true", "HOME": "/run"}
        for each in self._pod["spec"]["containers"][0]["env"]:
            variables[each["name"]] = each["value"].replace("KEY_ID", self._key_id)
        return patch.dict(os.environ, variables, clear=True)


async def scenario(machines: Machines) -> None:
    api = ControlPlane(machines)
    await api.start()
    operator = Operator(machines, api, Kubelet(machines, api))
    operator.kubelet.addresses |= {SERVICE["server_hostname"]: machines.ipv4("n1"), "login.example.com": "127.0.0.1"}
    async with api.session:
        async with asyncio.TaskGroup() as tasks:
            kubelet = tasks.create_task(operator.kubelet.run())
            key_id = await install_with_issuers(operator)
            kubelet.cancel()
        await check_refusals(operator, key_id)
        await check_boto3(operator, key_id)
        await check_python_client(operator, key_id)


async def install_with_issuers(operator: Operator) -> str:
    """Follow the manual, and return the id of the application's key. The issuer for the console is down."""
    look_up, create_key = documented(SECTION)
    discovered = yaml.safe_load(await operator.run(look_up))
    issuers = yaml.safe_load(documented(SECTION, "yaml")[0])["oidc"]
    assert discovered["issuer"] == issuers["k8s"]["issuer"]
    assert not discovered["jwks_uri"].startswith(discovered["issuer"])
    issuers["k8s"]["lifetime_max_ms"] = 2000
    operator.values |= {"replicas": 1, "oidc": issuers | yaml.safe_load(documented("Other issuers", "yaml")[0])["oidc"]}
    (operator.home / "client-secret").write_text("from the provider")
    await install(operator, documented("Other issuers")[0])
    for queue in ("orders", "mails"):
        assert (await operator.machines.call("PUT", f"{URL}/v1/queues/{queue}", {}))[0] == 201
    return re.search(r"\bTRI[A-Z0-9]{17}\b", await operator.run(create_key))[0]


async def check_refusals(operator: Operator, key_id: str) -> None:
    await operator.run("kubectl -n shop create serviceaccount other")
    for arguments, expected, cause in (
        ("billing --audience trimaran", 201, "system:serviceaccount:shop:billing"),
        ("billing", 401, "aud"),
        ("other --audience trimaran", 403, "system:serviceaccount:shop:other"),
    ):
        token = (await operator.run(f"kubectl -n shop create token {arguments}")).strip()
        request = {"key": key_id, "token": token}
        status, response = await operator.machines.call("POST", f"{URL}/v1/temporary-keys", request)
        assert (status, cause in str(response), token in str(response)) == (expected, True, False), response


async def check_boto3(operator: Operator, key_id: str) -> None:
    application = Application(operator, key_id)
    application.manifest["spec"]["containers"][0] |= yaml.safe_load(documented("An AWS SDK", "yaml")[0])
    await application.create("billing-on-sqs")
    with application.environment():
        assert os.environ["AWS_ENDPOINT_URL_STS"] == os.environ["AWS_ENDPOINT_URL_SQS"] == URL
        sqs = boto3.client("sqs")
        mails = sqs.get_queue_url(QueueName="mails")["QueueUrl"]
        sqs.send_message(QueueUrl=mails, MessageBody="from boto3")
        with pytest.raises(ClientError, match="AccessDenied"):
            sqs.receive_message(QueueUrl=mails)


async def check_python_client(operator: Operator, key_id: str) -> None:
    """One client keeps working when the signing key is replaced, for which it and the node must reread their tokens."""
    application = Application(operator, key_id)
    await application.create("billing")
    with application.environment():
        client = AsyncClient()
    async with client:
        mails = client.queue("mails")
        await mails.send("before")
        await operator.api.replace_signing_key()
        await operator.kubelet.pods["trimaran-0"].project_volumes(operator.api)
        await application.renew_token()
        request = {"key": key_id, "token": Path("/run/trimaran/token").read_text()}

        async def issued() -> dict | None:
            status, key = await operator.machines.call("POST", f"{URL}/v1/temporary-keys", request)
            return key if status == 201 else None

        async def has_expired() -> bool:
            return datetime.now(UTC) > datetime.fromisoformat(newer_key["expires"])

        newer_key = await eventually(issued, "the node fetches the new signing key")
        await eventually(has_expired, "the client's first key expires")
        await mails.send("after")
    _, listed = await operator.machines.call("GET", f"{URL}/v1/queues/mails/messages")
    assert [each["body"] for each in listed["messages"]] == ["from boto3", "before", "after"]
