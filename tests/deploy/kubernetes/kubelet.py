"""A stand-in for the scheduler, the kubelets, the volume provisioner and the DNS. It runs the API server's pods.

Pod N runs on machine N + 1, and each claim is a directory. Only readiness is probed, no hooks are run, and a container
that exits is not restarted.
"""

import asyncio
import os
import signal
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import aiohttp

from tests.deploy.helm import NAMESPACE
from tests.deploy.kubernetes.control_plane import HOSTS, ControlPlane
from tests.deploy.machines import Machines
from tests.deploy.pods import Pod, write_files

CORE = f"/api/v1/namespaces/{NAMESPACE}"
APPS = f"/apis/apps/v1/namespaces/{NAMESPACE}"
POLL_S = 0.3
READY_PROBE_S = 2.0
"""The interval between the probes of a ready pod. Each costs a TLS handshake."""


class ScheduledPod(Pod):
    """A pod as the controller created it. `claim` is the uid of its volume claim."""

    def __init__(self, machines: Machines, objects: dict, manifest: dict, claim: str) -> None:
        self.number = int(manifest["metadata"]["name"].rpartition("-")[2])
        super().__init__(machines, objects, {}, self.number)
        self._manifest, self.uid, self.claim = manifest, manifest["metadata"]["uid"], claim
        self.next_probe_s = 0.0

    @property
    def spec(self) -> dict:
        return self._manifest["spec"]

    @property
    def exit_codes(self) -> list[int | None]:
        return [container.process.poll() for container in self.containers.values()]

    def volume(self, name: str) -> Path:
        return self._machines.directory / "volumes" / (self.claim if name == "data" else self.uid) / name

    async def project_volumes(self, api: ControlPlane) -> None:
        """Write the projected volumes, or renew their tokens."""
        for volume in self.spec["volumes"]:
            if "projected" in volume:
                files = await api.projected_files(self._manifest, volume)
                write_files(self.volume(volume["name"]), files, volume["projected"]["defaultMode"])

    def send_signal(self, number: int) -> None:
        for container in self.containers.values():
            for pid in container.children():
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

    async def is_ready(self) -> bool:
        if set(self.exit_codes) != {None}:
            return False
        node = self.spec["containers"][0]
        if "readinessProbe" not in node:
            return True
        probe = node["readinessProbe"]["httpGet"]
        (port,) = (each["containerPort"] for each in node["ports"] if each["name"] == probe["port"])
        url = f"{probe['scheme'].lower()}://{self._machines.ipv4(self.machine)}:{port}{probe['path']}"
        try:
            async with aiohttp.ClientSession() as session, asyncio.timeout(10), session.get(url, ssl=False) as response:
                return response.ok
        except aiohttp.ClientError, TimeoutError:
            return False


class Kubelet:
    """`pods` has the running pods by name, and `addresses` the host names."""

    def __init__(self, machines: Machines, api: ControlPlane) -> None:
        self._machines, self._api = machines, api
        self.pods: dict[str, ScheduledPod] = {}
        self._lost_claims: set[str] = set()
        self.addresses = dict(HOSTS)

    async def run(self) -> None:
        while True:
            await asyncio.gather(*map(self._sync, (await self._api.call("GET", f"{CORE}/pods"))["items"]))
            await asyncio.sleep(POLL_S)

    async def lose(self, name: str) -> None:
        """Destroy a pod with its local volume. Its successors stay Pending until they get another claim."""
        self._lost_claims.add(self.pods[name].claim)
        self.pods[name].send_signal(signal.SIGKILL)
        await self._api.call("DELETE", f"{CORE}/pods/{name}")

    async def _sync(self, manifest: dict) -> None:
        metadata = manifest["metadata"]
        path, pod = f"{CORE}/pods/{metadata['name']}", self.pods.get(metadata["name"])
        if "deletionTimestamp" not in metadata:
            await (self._report(path, manifest, pod) if pod else self._start(path, manifest))
        elif pod and None in pod.exit_codes:
            pod.send_signal(signal.SIGTERM)  # repeated, because PID 1 ignores it until it has a handler
        else:
            self.pods.pop(metadata["name"], None)
            await self._api.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}})

    async def _start(self, path: str, manifest: dict) -> None:
        (volume,) = (each["persistentVolumeClaim"] for each in manifest["spec"]["volumes"] if each["name"] == "data")
        claim = await self._api.call("GET", f"{CORE}/persistentvolumeclaims/{volume['claimName']}")
        if claim is None or "deletionTimestamp" in claim["metadata"] or claim["metadata"]["uid"] in self._lost_claims:
            return
        objects = {}
        for kind, base in {"ConfigMap": CORE, "Secret": CORE, "StatefulSet": APPS}.items():
            listed = await self._api.call("GET", f"{base}/{kind.lower()}s")
            objects |= {f"{kind}/{each['metadata']['name']}": each for each in listed["items"]}
        pod = ScheduledPod(self._machines, objects, manifest, claim["metadata"]["uid"])
        machine = f"n{pod.number + 1}"
        binding = {"metadata": {"name": pod.name, "uid": pod.uid}, "target": {"name": machine}}
        if await self._api.call("POST", f"{path}/binding", binding):
            self.addresses[pod.host] = self._machines.ipv4(machine)
            self._machines.resolve(self.addresses)
            await pod.project_volumes(self._api)
            await asyncio.to_thread(pod.start, machine)
            self.pods[pod.name] = pod

    async def _report(self, path: str, manifest: dict, pod: ScheduledPod) -> None:
        if time.monotonic() < pod.next_probe_s:
            return
        is_ready = await pod.is_ready()
        pod.next_probe_s = time.monotonic() + (READY_PROBE_S if is_ready else 0)
        ready = {"type": "Ready", "status": str(is_ready)}
        if not any(ready.items() <= each.items() for each in manifest["status"].get("conditions", ())):
            conditions = [ready | {"lastTransitionTime": datetime.now(UTC).isoformat(timespec="seconds")}]
            manifest["status"] |= {"phase": "Running", "conditions": conditions}
            await self._api.call("PUT", f"{path}/status", manifest)
