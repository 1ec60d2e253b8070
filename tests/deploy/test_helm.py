"""The Helm chart renders valid, restricted objects, and keeps upgrades safe. `test_networks.py` runs its pods."""

import asyncio
import base64
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.deploy.helm import CHART, REQUIRED, HelmError, helm, render
from tests.deploy.pods import command_line, relocated, variables
from tests.manual.test_command_lines import parse
from tests.waiting import eventually
from trimaran.api.access.sealing import read
from trimaran.cluster.raft.membership import MEMBERS_MAX
from trimaran.node.config import shard_ports
from trimaran.node.config_loading import load

SET, SEAL = "StatefulSet/trimaran", "Secret/trimaran-seal-key"
BACKUP = {"enabled": True, "destination": "/backups", "keySecret": "backup-key", "volume": {"emptyDir": {}}}
ISSUER = {"issuer": "https://login.example", "audience": "trimaran"}
CONSOLE = {
    "issuer": "https://login.example",
    "client_id": "c",
    "client_secret_file": "secret",
    "existingSecret": "login",
}
EVERYTHING = {
    "plainHttp": False,
    "https": {"existingSecret": "tls"},
    "config": {
        "gateways": 2,
        "store_bytes_max": 100 * 2**30,
        "trace_percent": 0.5,
        "public_url": "https://q.example",
        "push_allow": "public,10.2.0.0/16",
    },
    "backup": BACKUP | {"envSecret": "aws", "follow": False},
    "serviceMonitor": {"enabled": True, "keySecret": "monitor", "labels": {"release": "prometheus"}},
    "networkPolicy": {"enabled": True},
    "storageKey": {"existingSecret": "storage-key"},
    "adminKey": {"existingSecret": "admin-key"},
    "oidc": {
        "k8s": ISSUER | {"issuer": "https://oidc.eks.example/id/1", "inCluster": True, "lifetime_max_ms": 43_200_000},
        "our_login": CONSOLE | {"ca": "ca.crt"},
        "public": ISSUER | {"issuer": "https://tokens.example"},
    },
    "shardPorts": 4,
    "podLabels": {"team": "a", "app.kubernetes.io/name": "ignored"},
    "tolerations": [{"key": "queues", "operator": "Exists"}],
}

pytestmark = pytest.mark.needs("helm")


@pytest.fixture(scope="module")
def objects():
    return render(EVERYTHING)


def pod_of(objects):
    return objects[SET]["spec"]["template"]


def containers_of(objects):
    return pod_of(objects)["spec"]["initContainers"] + pod_of(objects)["spec"]["containers"]


def prepare(objects, root, pod="trimaran-1"):
    """Run a pod's init container with its mounts below `root`, and return the settings that its node then loads."""
    init, node, *_ = containers_of(objects)
    for mount in init["volumeMounts"]:
        Path(relocated(mount["mountPath"], root)).mkdir(parents=True, exist_ok=True)
    for name, text in objects["ConfigMap/trimaran"]["data"].items():
        (root / "etc/trimaran/chart" / name).write_text(text)
    command = [relocated(word, root) for word in command_line(init)]
    subprocess.run(command, env=os.environ | variables(init, pod), check=True, timeout=60)
    environment = {name: relocated(value, root) for name, value in variables(node, pod).items()}
    return load({}, environment, root / "etc/trimaran/config/trimaran.toml")


def test_helm_gives_the_admin_key_to_the_node_only(objects, tmp_path):
    _, node, backup = containers_of(objects)
    (mount,) = (each for each in node["volumeMounts"] if each["name"] == "admin-key")
    (volume,) = (each for each in pod_of(objects)["spec"]["volumes"] if each["name"] == "admin-key")
    assert volume["secret"]["secretName"] == "admin-key"
    assert prepare(objects, tmp_path).admin_key_file == Path(relocated(mount["mountPath"], tmp_path), "admin.key")
    assert "admin" not in json.dumps(backup) + json.dumps(render({})[SET])


def test_chart_gives_the_issuers_and_their_files_to_the_node_only(objects, tmp_path):
    init, node, backup = containers_of(objects)
    issuers, spec = prepare(objects, tmp_path).oidc, pod_of(objects)["spec"]
    volumes = {each["name"]: each for each in spec["volumes"]}
    mounted = {Path(relocated(each["mountPath"], tmp_path)): volumes.get(each["name"]) for each in node["volumeMounts"]}
    k8s, login, public = (issuers[name] for name in EVERYTHING["oidc"])
    assert (k8s.jwks_url, k8s.lifetime_max_ms) == ("https://kubernetes.default.svc/openid/v1/jwks", 43_200_000)
    assert mounted[k8s.token_file.parent]["projected"]["sources"] == [
        {"serviceAccountToken": {"path": k8s.token_file.name}},
        {"configMap": {"name": "kube-root-ca.crt"}},
    ]
    assert mounted[login.client_secret_file.parent]["secret"]["secretName"] == "login"
    assert (login.client_secret_file.name, login.ca) == ("secret", login.client_secret_file.with_name("ca.crt"))
    assert (public.issuer, public.ca, public.token_file) == ("https://tokens.example", None, None)
    assert spec["automountServiceAccountToken"] is False
    assert "oidc" not in json.dumps([init, backup, render({"oidc": None})[SET]]).lower()


@pytest.mark.parametrize(
    ("existing", "expected"),
    [
        (["lost+found"], "data/node"),
        (["node/identity.json"], "data/node"),
        (["identity.json"], "data"),
        (["shard-0/log", "node/access-reset.json"], "data"),
        (["restoring/log"], "data"),
    ],
)
def test_chart_node_uses_the_data_that_its_volume_already_has(objects, tmp_path, existing, expected):
    for path in (tmp_path / "data" / name for name in existing):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    for _ in range(2):  # an init container runs again after a reboot
        assert prepare(objects, tmp_path).data.resolve(strict=True) == tmp_path / expected


def test_chart_pod_with_two_data_directories_starts_only_for_maintenance(objects, tmp_path, capfd):
    for name in ("data/shard-0", "data/node/shard-0"):
        (tmp_path / name).mkdir(parents=True)
    with pytest.raises(subprocess.CalledProcessError):
        prepare(objects, tmp_path)
    assert "set maintenance=true" in capfd.readouterr().err
    assert not prepare(render({"maintenance": True}), tmp_path).data.exists()


def test_chart_renames_a_node_at_its_address_and_refuses_to_forget_the_name(tmp_path):
    values = {"nodeNames": {"trimaran-1": (name := "n" * 32), "trimaran-3": "later"}}
    objects = render(values)
    config = prepare(objects, tmp_path)
    assert (config.node, list(config.peers)) == (name, ["trimaran-0", name, "trimaran-2"])
    assert config.peers[name].startswith("trimaran-1.")
    existing = [objects[SET], objects["ConfigMap/trimaran"]]
    assert SET in render(values, existing=existing)
    with pytest.raises(HelmError, match=f"renamed from {name} to trimaran-1"):
        render({"nodeNames": None}, existing=existing)


def test_chart_backup_container_outlives_a_backup_that_nears_the_memory_limit(tmp_path):
    container = containers_of(render({"backup": BACKUP | {"resources": {"limits": {"memory": "100Mi"}}}}))[-1]
    command = [*container["command"], sys.executable, "-c", "import signal; x = b'x' * (90 << 20); signal.pause()"]
    environment, log = os.environ | variables(container, "trimaran-0"), tmp_path / "log"

    async def is_killed():
        return "exited with code 137" in log.read_text()

    with log.open("w") as file, subprocess.Popen(command, env=environment, stderr=file) as shell:
        try:
            asyncio.run(eventually(is_killed, "the backup is killed"))
            assert shell.poll() is None
        finally:
            shell.terminate()
    assert "raise backup.resources.limits.memory" in log.read_text()


def test_chart_passes_lint_and_its_schema_lists_every_value():
    helm("lint", "--strict", str(CHART), values=REQUIRED | EVERYTHING)
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
    assert schema.keys() - {"global"} == yaml.safe_load((CHART / "values.yaml").read_text()).keys()


def test_chart_configuration_is_valid_and_names_every_pod(objects, tmp_path):
    config = prepare(objects, tmp_path, "trimaran-2")
    service = objects[f"Service/{objects[SET]['spec']['serviceName']}"]
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)
    domain = f"{service['metadata']['name']}.queues.svc.cluster.local"
    assert config.peers == {f"trimaran-{n}": f"trimaran-{n}.{domain}:7800" for n in range(3)}
    assert {name: getattr(config, name) for name in EVERYTHING["config"]} == EVERYTHING["config"]


def test_chart_declares_the_shard_ports_and_opens_them_only_to_the_nodes(tmp_path):
    objects = render({"replicas": MEMBERS_MAX, "shardPorts": 3, "networkPolicy": {"enabled": True}})
    ports = [7700, 7800, *shard_ports(prepare(objects, tmp_path, "trimaran-8"))]
    assert ports[2:] == [7801, 7802, 7803]
    node = pod_of(objects)["spec"]["containers"][0]
    assert [port["containerPort"] for port in node["ports"]] == ports
    assert [port["port"] for port in objects["Service/trimaran-nodes"]["spec"]["ports"]] == ports
    assert objects["NetworkPolicy/trimaran"]["spec"]["ingress"] == [
        {"ports": [{"port": 7700}, {"port": 7699}]},
        {"ports": [{"port": 7800, "endPort": 7803}], "from": [{"podSelector": objects[SET]["spec"]["selector"]}]},
    ]
    assert node["readinessProbe"]["httpGet"]["path"] == "/readyz?for=startup"


def test_chart_probes_a_liveness_port_by_default(objects, tmp_path):
    probe = pod_of(objects)["spec"]["containers"][0]["livenessProbe"]["httpGet"]
    assert probe == {"path": "/healthz", "port": prepare(objects, tmp_path).liveness_port, "scheme": "HTTP"}


def test_chart_probes_the_configured_liveness_port(tmp_path):
    objects = render({"config": {"liveness_port": 7801}, "shardPorts": 2, "networkPolicy": {"enabled": True}})
    config = prepare(objects, tmp_path)
    probe = pod_of(objects)["spec"]["containers"][0]["livenessProbe"]["httpGet"]
    assert probe == {"path": "/healthz", "port": config.liveness_port, "scheme": "HTTP"}
    assert {"port": 7801} in objects["NetworkPolicy/trimaran"]["spec"]["ingress"][0]["ports"]
    assert shard_ports(config) == [7802]


def test_chart_backups_follow_the_log_by_default():
    assert pod_of(render({"backup": BACKUP}))["spec"]["containers"][1]["args"][-1] == "--follow"


def test_chart_commands_parse(objects):
    node, backup = pod_of(objects)["spec"]["containers"]
    for program, *arguments in (command_line(node), backup["args"]):
        assert program == "trimaran"
        parse(arguments)
    assert backup["args"][-1] == "--no-follow"


def test_chart_selectors_ports_and_volumes_refer_to_what_exists(objects):
    pod = pod_of(objects)
    ports = {port["name"] for port in pod["spec"]["containers"][0]["ports"]}
    for name in (SET, "PodDisruptionBudget/trimaran"):
        assert objects[name]["spec"]["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    services = [each for each in objects.values() if each["kind"] == "Service"]
    for service in services:
        assert service["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
        assert {port["targetPort"] for port in service["spec"]["ports"]} <= ports
    monitor = objects["ServiceMonitor/trimaran"]["spec"]
    (scraped,) = [s for s in services if monitor["selector"]["matchLabels"].items() <= s["metadata"]["labels"].items()]
    assert scraped["spec"]["publishNotReadyAddresses"], "a node that is not ready is the one to watch"
    assert monitor["endpoints"][0]["port"] in {port["name"] for port in scraped["spec"]["ports"]}
    mounted = {mount["name"] for container in containers_of(objects) for mount in container["volumeMounts"]}
    assert mounted == {"data", *(volume["name"] for volume in pod["spec"]["volumes"])}


def test_chart_pods_meet_the_restricted_security_standard(objects):
    spec = pod_of(objects)["spec"]
    context = spec["securityContext"]
    assert (context["runAsNonRoot"], context["seccompProfile"]) == (True, {"type": "RuntimeDefault"})
    assert f"--uid {context['runAsUser']} " in (CHART.parents[1] / "compose/Dockerfile").read_text()
    for container in containers_of(objects):
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }


def test_chart_upgrade_keeps_the_seal_key_and_restarts_no_pod_without_a_change(objects, tmp_path):
    (file := tmp_path / "seal.key").write_bytes(base64.b64decode(objects[SEAL]["data"]["seal.key"]))
    assert len(read(file)) == 32
    values = EVERYTHING | {"serviceMonitor": {}, "networkPolicy": {}}
    upgraded = render(values, existing=[objects[SEAL], objects[SET] | {"status": {"readyReplicas": 3}}])
    assert (upgraded[SEAL], upgraded[SET]) == (objects[SEAL], objects[SET])
    fresh = render(values | {"config": {}}, existing=[])
    assert (fresh[SEAL]["data"] != objects[SEAL]["data"], fresh[SEAL]["immutable"]) == (True, True)
    assert pod_of(fresh)["metadata"]["annotations"] != pod_of(objects)["metadata"]["annotations"]
    assert SEAL not in render({"sealKey": {"existingSecret": "own"}})


@pytest.mark.parametrize(
    ("ready", "values", "said"), [(2, {}, "only 2 of 3 pods are ready"), (3, {"replicas": 1}, "from 3 to 1")]
)
def test_chart_upgrade_is_refused_if_it_could_stop_the_cluster(objects, ready, values, said):
    existing = [objects[SET] | {"status": {"readyReplicas": ready}}]
    with pytest.raises(HelmError, match=said):
        render(values, existing=existing)
    assert SET in render(values | {"skipUpgradeChecks": True}, existing=existing)


def test_chart_upgrade_can_repair_a_cluster_without_any_ready_pod(objects):
    assert SET in render({}, existing=[objects[SET] | {"status": {}}])


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"image": ""}, "set `image`"),
        ({"plainHttp": False}, "set either"),
        ({"https": {"existingSecret": "tls"}}, "set either"),
        ({"nodeNames": {"1": "b"}}, "is no pod"),
        ({"nodeNames": {"trimaran-1": "trimaran-2"}}, "two nodes would be named trimaran-2"),
        ({"nodeNames": {"trimaran-1": "n" * 33}}, "cannot name a node"),
        ({"replica": 3}, "replica"),
        ({"replicas": MEMBERS_MAX + 1}, "replicas"),
        ({"config": {"peers": "a=b:1"}}, "the chart sets it"),
        ({"config": {"shard_ports": "9000-9009"}}, "the chart sets it"),
        ({"config": {"oidc": "{}"}}, "under `oidc`"),
        ({"oidc": {"k8s": {"inCluster": True, "audience": "trimaran"}}}, "issuer"),
        ({"oidc": {"k8s": {"issuer": "https://login.example"}}}, "audience"),
        ({"oidc": {"k" * 65: ISSUER}}, "k" * 65),
        ({"oidc": {"k8s": ISSUER | {"inCluster": True, "ca": "ca.crt"}}}, "remove `oidc.k8s.ca`"),
        ({"oidc": {"login": CONSOLE | {"existingSecret": ""}}}, "set `oidc.login.existingSecret`"),
        ({"oidc": {"login": CONSOLE | {"ca": "/etc/ssl/ca.crt"}}}, "oidc/login/ca"),
        ({"oidc": {"login": CONSOLE | {"client_secret": "x"}}}, "client_secret"),
        ({"backup": {"enabled": True}}, "backups need"),
        ({"backup": BACKUP | {"volume": {}}}, "need `backup.volume`"),
        ({"backup": BACKUP | {"destination": "/tmp"}}, "destination"),
        ({"backup": BACKUP | {"pod": 3}}, "less than `replicas`"),
        ({"serviceMonitor": {"enabled": True}}, "keySecret"),
    ],
)
def test_chart_rejects_values_that_cannot_work(values, said):
    with pytest.raises(HelmError, match=said):
        render(values)


def test_chart_rejects_a_release_name_that_is_too_long_for_a_node():
    assert f"StatefulSet/{'a' * 21}-trimaran" in render({}, "a" * 21)
    with pytest.raises(HelmError, match="cannot name nodes"):
        render({}, "a" * 22)


def test_chart_gives_the_storage_key_only_to_the_node_and_waits_for_a_conversion(objects):
    node, backup = pod_of(objects)["spec"]["containers"]
    (path,) = (mount["mountPath"] for mount in node["volumeMounts"] if mount["name"] == "storage-key")
    assert f'storage_key = "{path}/storage.key"' in objects["ConfigMap/trimaran"]["data"]["trimaran.toml"]
    assert "storage-key" not in str(backup)
    assert node["startupProbe"]["failureThreshold"] * node["startupProbe"]["periodSeconds"] >= 86_400
    assert "storage_key" not in str(render({"storageKey": None}))
