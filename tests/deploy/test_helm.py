"""The Helm chart renders valid, restricted objects, and keeps upgrades safe. `test_networks.py` runs its pods."""

import base64
import json

import pytest
import yaml

from tests.deploy.helm import CHART, REQUIRED, HelmError, helm, render
from tests.manual.test_command_lines import parse
from trimaran.api.access.sealing import read
from trimaran.cluster.raft.membership import MEMBERS_MAX
from trimaran.node.config import load, shard_ports

SET, SEAL = "StatefulSet/trimaran", "Secret/trimaran-seal-key"
BACKUP = {"enabled": True, "destination": "/backups", "keySecret": "backup-key", "volume": {"emptyDir": {}}}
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
    "backup": BACKUP | {"envSecret": "aws", "follow": True},
    "serviceMonitor": {"enabled": True, "keySecret": "monitor", "labels": {"release": "prometheus"}},
    "networkPolicy": {"enabled": True},
    "storageKey": {"existingSecret": "storage-key"},
    "shardPorts": 4,
    "podLabels": {"team": "a", "app.kubernetes.io/name": "ignored"},
    "tolerations": [{"key": "queues", "operator": "Exists"}],
}


@pytest.fixture(scope="module")
def objects():
    return render(EVERYTHING)


def pod_of(objects):
    return objects[SET]["spec"]["template"]


def test_chart_passes_lint_and_its_schema_lists_every_value():
    helm("lint", "--strict", str(CHART), values=REQUIRED | EVERYTHING)
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
    assert schema.keys() - {"global"} == yaml.safe_load((CHART / "values.yaml").read_text()).keys()


def test_chart_configuration_is_valid_and_names_every_pod(objects, tmp_path):
    (file := tmp_path / "trimaran.toml").write_text(objects["ConfigMap/trimaran"]["data"]["trimaran.toml"])
    config = load({}, {"TRIMARAN_NODE": "trimaran-2"}, file)
    service = objects[f"Service/{objects[SET]['spec']['serviceName']}"]
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)
    domain = f"{service['metadata']['name']}.queues.svc.cluster.local"
    assert config.peers == {f"trimaran-{n}": f"trimaran-{n}.{domain}:7800" for n in range(3)}
    assert {name: getattr(config, name) for name in EVERYTHING["config"]} == EVERYTHING["config"]


def test_chart_declares_the_shard_ports_and_opens_them_only_to_the_nodes(tmp_path):
    objects = render({"replicas": MEMBERS_MAX, "shardPorts": 3, "networkPolicy": {"enabled": True}})
    (file := tmp_path / "trimaran.toml").write_text(objects["ConfigMap/trimaran"]["data"]["trimaran.toml"])
    ports = [7700, 7800, *shard_ports(load({}, {"TRIMARAN_NODE": "trimaran-8"}, file))]
    assert ports[2:] == [7801, 7802, 7803]
    node = pod_of(objects)["spec"]["containers"][0]
    assert [port["containerPort"] for port in node["ports"]] == ports
    assert [port["port"] for port in objects["Service/trimaran-nodes"]["spec"]["ports"]] == ports
    assert objects["NetworkPolicy/trimaran"]["spec"]["ingress"] == [
        {"ports": [{"port": 7700}]},
        {"ports": [{"port": 7800, "endPort": 7803}], "from": [{"podSelector": objects[SET]["spec"]["selector"]}]},
    ]
    assert node["readinessProbe"]["httpGet"]["path"] == "/readyz?for=startup"


def test_chart_commands_parse(objects):
    node, backup = pod_of(objects)["spec"]["containers"]
    for program, *arguments in (node["command"], backup["args"]):
        assert program == "trimaran"
        parse(arguments)
    assert backup["args"][-1] == "--follow"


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
    mounted = {mount["name"] for container in pod["spec"]["containers"] for mount in container["volumeMounts"]}
    assert mounted == {"data", *(volume["name"] for volume in pod["spec"]["volumes"])}


def test_chart_pods_meet_the_restricted_security_standard(objects):
    spec = pod_of(objects)["spec"]
    context = spec["securityContext"]
    assert (context["runAsNonRoot"], context["seccompProfile"]) == (True, {"type": "RuntimeDefault"})
    assert f"--uid {context['runAsUser']} " in (CHART.parents[1] / "compose/Dockerfile").read_text()
    for container in spec["containers"]:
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
        ({"replica": 3}, "replica"),
        ({"replicas": MEMBERS_MAX + 1}, "replicas"),
        ({"config": {"peers": "a=b:1"}}, "the chart sets it"),
        ({"config": {"shard_ports": "9000-9009"}}, "the chart sets it"),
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
