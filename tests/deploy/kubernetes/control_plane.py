"""Real etcd, API server and controller manager on the loopback interface of a sandbox, with which they end."""

import json
import secrets
import ssl
import sys

import aiohttp

from tests.deploy.machines import START_S, Machines, output
from tests.processes.nodes import eventually
from tests.programs import need

URL = "https://127.0.0.1:6443"
_ETCD = "http://127.0.0.1:2379"


class ControlPlane:
    """Call `start` first. `kubeconfig` is the file for kubectl and Helm."""

    def __init__(self, machines: Machines) -> None:
        self._machines, self._directory = machines, machines.directory / "control-plane"
        self._token = secrets.token_hex()
        self.kubeconfig = self._directory / "kubeconfig"

    async def start(self) -> None:
        # /run is in memory, so a busy disk cannot stall etcd.
        self._run("etcd", data_dir="/run/etcd", listen_client_urls=_ETCD, advertise_client_urls=_ETCD)
        await self._create_credentials()
        key = self._directory / "api/node.key"
        self._run(
            "kube-apiserver",
            etcd_servers=_ETCD,
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            endpoint_reconciler_type="none",
            tls_cert_file=self._directory / "api/node.crt",
            tls_private_key_file=key,
            token_auth_file=self._directory / "tokens.csv",
            service_account_issuer=URL,
            service_account_key_file=self._directory / "api/node.crt",
            service_account_signing_key_file=key,
            service_cluster_ip_range="10.96.0.0/24",
        )
        await eventually(self._is_ready, "the API server is ready", START_S)
        self._run(
            "kube-controller-manager",
            kubeconfig=self.kubeconfig,
            controllers="statefulset,serviceaccount,pvc-protection,disruption",
            leader_elect="false",
            secure_port=0,
        )

    async def call(self, method: str, path: str, document: object = None) -> dict | None:
        """Return the API's response, or None if the object is gone or has changed meanwhile."""
        async with self.session.request(method, path, json=document) as response:
            if response.status in (404, 409):
                return None
            assert response.ok, await response.text()
            return await response.json()

    def _run(self, program: str, **flags: object) -> None:
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
        self._machines.start(program, [need(program), *arguments])

    async def _create_credentials(self) -> None:
        for command in (("init",), ("issue", "api", "--host=127.0.0.1")):
            await output(sys.executable, "-m", "trimaran.cli.main", "certs", *command, f"--dir={self._directory}")
        ca = str(self._directory / "ca.crt")
        (self._directory / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        config = {
            "clusters": [{"name": "test", "cluster": {"server": URL, "certificate-authority": ca}}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=ca))
        headers = {"Authorization": f"Bearer {self._token}"}
        self.session = aiohttp.ClientSession(URL, connector=connector, headers=headers)

    async def _is_ready(self) -> bool:
        try:
            async with self.session.get("/readyz") as response:
                return response.ok
        except aiohttp.ClientConnectionError:
            return False
