"""Real nodes from `trimaran init` and from the Helm chart, with IPv6 and with host names whose addresses change."""

import asyncio
import base64
import re
import shlex
import shutil
import sys

import pytest

from tests import programs
from tests.deploy import helm
from tests.deploy.machines import START_S, Machines, output, run_sandboxed
from tests.deploy.pods import Pod
from tests.manual.pages import ROOT, code_blocks
from tests.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.extended]
TRIMARAN = (sys.executable, "-m", "trimaran.cli.main")


def created_key(text: str) -> str:
    return re.findall(r"TRIMARAN_KEY=(\S+)", text)[0]


async def send(machines: Machines, url: str, body: str, **options) -> None:
    assert (await machines.call("PUT", f"{url}/v1/queues/q", {}, **options))[0] in (200, 201)
    assert (await machines.call("POST", f"{url}/v1/queues/q/messages", {"body": body}, **options))[0] == 201


async def receive(machines: Machines, url: str, **options) -> list[str]:
    status, response = await machines.call("POST", f"{url}/v1/queues/q/receive", {"max": 100}, **options)
    assert status == 200, response
    return [message["body"] for message in response["messages"]]


def test_init_starts_nodes_on_ipv4_ipv6_and_a_host_name_and_adds_one(tmp_path):
    run_sandboxed(init_scenario, tmp_path)


async def init_scenario(machines: Machines) -> None:
    files = machines.directory / "certs"
    machines.ca = files / "ca.crt"
    machines.resolve({"six.test": machines.ipv6("n3"), "dual.test": f"fd77::99 {machines.ipv4('n4')}"})
    hosts = {"n1": machines.ipv4("n1"), "n2": f"[{machines.ipv6('n2')}]", "n3": "six.test"}

    async def init(*more: str) -> list[list[str]]:
        """Run the command, and return the `trimaran` commands that it suggests."""
        nodes = [f"{name}={host}" for name, host in hosts.items()]
        printed = await output(
            *TRIMARAN, "init", *nodes, f"--dir={files}", "--config-dir=/run/etc", "--data=/run/data", *more
        )
        return [shlex.split(line) for line in printed.splitlines() if line.startswith("     trimaran ")]

    def on(name: str) -> tuple[str, ...]:
        (machines.directory / name).mkdir(exist_ok=True)
        return machines.prefix(name, {"/run/etc": files / name, "/run/data": machines.directory / name})

    serve = ("trimaran", "serve", "--config", "/run/etc/trimaran.toml")
    create_key, _ = await init()
    for name in ("n1", "n2"):
        machines.start(name, (*on(name), *serve))
    # This node binds a name that has only an IPv6 address.
    machines.start("n3", (*on("n3"), *serve, "--http=six.test:7700", "--raft=six.test:7800"))
    urls = [f"https://{host}:7700" for host in hosts.values()]
    await machines.connected(urls)
    assert (await machines.call("GET", f"{urls[1]}/v1/queues"))[0] == 401, "closed to other machines"
    machines.key = created_key(await output(*on("n1"), *create_key))
    for url in urls:
        await send(machines, url, url)

    # The name's first address, which is IPv6, never answers.
    hosts["n4"] = "dual.test"
    for name in ("n1", "n2", "n3"):
        await output("ip", "-n", name, "neighbour", "add", "fd77::99", "lladdr", "02:00:00:00:00:99", "dev", "eth0")
    (add,) = await init("--add", "n4")
    machines.start("n4", (*on("n4"), *serve))
    await output(*on("n1"), f"TRIMARAN_KEY={machines.key}", *add, f"--url={urls[0]}", "--ca=/run/etc/ca.crt")
    await machines.connected([*urls, "https://dual.test:7700"])
    assert await receive(machines, "https://dual.test:7700") == urls


def test_chart_pods_form_a_cluster_and_follow_their_host_names(tmp_path):
    programs.need("helm")
    run_sandboxed(chart_scenario, tmp_path)


def documented(heading: str, containing: str) -> list[str]:
    """Return the Kubernetes page's command that contains this text, without a leading `kubectl exec`."""
    blocks = [b.text for b in code_blocks((ROOT / "docs/operate/kubernetes.md").read_text()) if b.heading == heading]
    line = next(line for line in "".join(blocks).replace("\\\n", "").splitlines() if containing in line)
    return shlex.split(line.rpartition(" -- ")[2])


async def tls_secret(machines: Machines) -> dict[str, bytes]:
    """Create the certificate as the Kubernetes page does."""
    directory = machines.directory / "certs"
    for command in ("certs init", "certs issue"):
        await output(*TRIMARAN, *documented("Install", command)[1:], f"--dir={directory}")
    machines.ca = directory / "ca.crt"
    names = {"tls.crt": "node.crt", "tls.key": "node.key", "ca.crt": "ca.crt"}
    return {name: (directory / "trimaran" / file).read_bytes() for name, file in names.items()}


SERVICE = {"server_hostname": f"trimaran.{helm.NAMESPACE}.svc"}
HTTPS = {"plainHttp": False, "https": {"existingSecret": "tls"}}


async def chart_scenario(machines: Machines) -> None:
    objects, secrets = helm.render(HTTPS), {"tls": await tls_secret(machines)}
    pods = [Pod(machines, objects, secrets, number) for number in range(3)]
    urls, addresses = [f"https://{pod.host}:7700" for pod in pods], {}

    async def settle(address_of, body: str) -> None:
        """Publish the pods' addresses only now that they run, as the cluster's DNS does."""
        addresses.update({pod.host: address_of(pod.machine) for pod in pods})
        machines.resolve(addresses)
        await machines.connected(urls, **SERVICE)
        if not machines.key:
            machines.key = created_key(await pods[0].exec(*documented("Install", "keys create")))
        await send(machines, urls[0], body, **SERVICE)

    for pod, machine in zip(pods, ("n1", "n2", "n3"), strict=True):
        pod.start(machine)
    await settle(machines.ipv4, "installed")
    container = pods[0].spec["containers"][0]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for probe in (container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")):
        port = ports.get(probe["port"], probe["port"])
        url = f"{probe['scheme'].lower()}://{machines.ipv4('n1')}:{port}{probe['path']}"
        assert (await machines.call("GET", url, **SERVICE))[0] == 200

    # A rolling update, in which each pod gets the address that the previous one had.
    free = "n4"
    for pod in reversed(pods):
        await pod.stop()
        machine, free = free, pod.machine
        pod.start(machine)
        await settle(machines.ipv4, f"moved {pod.name}")

    # A machine vanishes without closing its connections.
    machines.unplug(pods[1].machine)
    pods[1].containers["node"].kill()
    pods[1].start(free)
    await settle(machines.ipv4, "rescheduled")

    # All pods restart at once and swap machines, and their names now resolve only to IPv6 addresses.
    used = [pod.machine for pod in pods]
    for pod in pods:
        await pod.stop()
    # Two volumes have their data in the root, as chart 0.1.0 left it. Without that data, there would be no majority.
    for volume in (pod.volume("data") for pod in pods[1:]):
        volume.chmod(0o2775)
        for path in list((volume / "node").iterdir()):
            path.rename(volume / path.name)
        (volume / "node").rmdir()
    for pod, machine in zip(pods, used[1:] + used[:1], strict=True):
        pod.start(machine)
    await settle(machines.ipv6, "IPv6")
    machines.key = created_key(await pods[1].exec("trimaran", "keys", "reset", "--data", "/run/trimaran/data"))
    moved = [f"moved {pod.name}" for pod in reversed(pods)]
    assert await receive(machines, urls[2], **SERVICE) == ["installed", *moved, "rescheduled", "IPv6"]


def test_chart_takes_backups_and_restores_them(tmp_path):
    programs.need("helm")
    run_sandboxed(backup_scenario, tmp_path)


async def backup_scenario(machines: Machines) -> None:
    backup = {"enabled": True, "destination": "/backups", "keySecret": "key", "volume": {"emptyDir": {}}, "every": "2s"}
    objects, key = helm.render({"backup": backup}), machines.directory / "backup.key"
    await output(*TRIMARAN, "backup", "key", str(key))
    secrets = {"key": {"backup.key": b"not a key"}}
    pods = [Pod(machines, objects, secrets, number) for number in range(3)]
    urls = [f"http://{pod.host}:7700" for pod in pods]
    machines.resolve({pod.host: machines.ipv4(f"n{number}") for number, pod in enumerate(pods, 1)})

    def start(objects: dict) -> None:
        for number, pod in enumerate(pods, 1):
            pod.objects = objects
            pod.start(f"n{number}")

    async def logged(text: str) -> bool:
        return text in pods[0].containers["backup"].log.read_text()

    start(objects)
    await machines.connected(urls)
    machines.key = created_key(await pods[0].exec("trimaran", "keys", "create", "--role", "admin"))
    await send(machines, urls[1], "backed up")
    await eventually(lambda: logged("restarting it"), "the backup fails, and its container stays", START_S)
    secrets["key"]["backup.key"] = key.read_bytes()
    (pods[0].volume("backup-key") / "backup.key").write_bytes(key.read_bytes())
    await eventually(lambda: logged("1 messages in 1 queues"), "a backup is complete", START_S)
    assert [pod.containers["backup"].log.read_text() for pod in pods[1:]] == ["", ""]

    await asyncio.gather(*(pod.stop() for pod in pods))
    for pod in pods:
        shutil.rmtree(pod.volume("data"))
    secrets["seal"] = {"seal.key": base64.b64decode(objects["Secret/trimaran-seal-key"]["data"]["seal.key"])}
    values = {"backup": backup, "sealKey": {"existingSecret": "seal"}}
    start(helm.render(values | {"maintenance": True}))
    restore = [word.replace("s3://bucket/prod", "/backups") for word in documented("Restore", "backup restore")]
    (restore_id,) = re.findall(r"--restore-id (\S+)", await pods[0].exec(*restore))
    for pod in pods[1:]:
        await pod.exec(*restore, "--restore-id", restore_id)
    await asyncio.gather(*(pod.stop() for pod in pods))
    start(helm.render(values))
    await machines.connected(urls)
    await pods[0].exec(f"TRIMARAN_KEY={machines.key}", "trimaran", "cluster", "resume", "--yes")
    assert await receive(machines, urls[2]) == ["backed up"]
