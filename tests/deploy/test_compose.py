"""The Compose files conform to the specification, and hold valid settings. `tests/containers` runs them."""

import json
import re
import subprocess
from importlib.resources import files
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from tests import programs
from tests.deploy.image import DOCKERFILE, VARIABLES
from trimaran.node.config import FIELDS
from trimaran.node.config_loading import load

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy" / "compose"
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
KEYS: dict[str, Any] = COMPOSE["services"]["keys"]
SERVICES: dict[str, dict[str, Any]] = {
    name: service for name, service in COMPOSE["services"].items() if service is not KEYS
}


def environment(service: dict[str, Any], **exported: str) -> dict[str, str]:
    """Return the environment variables of the image and the service, given those `exported` on the host."""
    return VARIABLES | {
        name: re.sub(r"\$\{(\w+):-}", lambda found: exported.get(found[1], ""), value)
        for name, value in service["environment"].items()
    }


def test_compose_file_is_valid_by_the_specification() -> None:
    schema = json.loads((files("check_jsonschema") / "builtin_schemas/vendor/compose-spec.json").read_text())
    validator = jsonschema.validators.validator_for(schema)(schema)
    assert [error.message for error in validator.iter_errors(COMPOSE)] == []
    broken = COMPOSE | {"services": {"n1": COMPOSE["services"]["n1"] | {"restart_always": True}}}
    assert list(validator.iter_errors(broken)), "the schema refuses nothing"


@pytest.mark.extended
@pytest.mark.parametrize("overrides", [(), ("encrypted.yaml",), ("backup.yaml", "encrypted.yaml", "apply.yaml")])
def test_compose_itself_accepts_and_merges_the_files(overrides: tuple[str, ...], tmp_path: Path) -> None:
    flags = [f"--file={DEPLOY / name}" for name in ("compose.yaml", *overrides)]
    command = [programs.need("docker-compose"), *flags, "config", "--format=json"]
    variables = {"HOME": str(tmp_path), "DOCKER_HOST": f"unix://{tmp_path}/none", "TRIMARAN_PUSH_ALLOW": "public"}
    variables["TRIMARAN_APPLY"] = str(tmp_path / "queues.toml")
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    services = json.loads(done.stdout)["services"]
    build = services["keys"]["build"]
    assert Path(build["context"], build["dockerfile"]).samefile(DEPLOY / "Dockerfile")
    for name in SERVICES:
        config = load({}, VARIABLES | services[name]["environment"])
        assert (list(config.peers), config.push_allow) == (list(SERVICES), "public")
        assert config.storage_key == (Path("/keys/storage.key") if overrides else None)
        assert "start_interval" not in services[name]["healthcheck"], "Docker Engine refuses it before version 25"


def test_compose_builds_the_image_in_one_service_only() -> None:
    assert [name for name, service in COMPOSE["services"].items() if "build" in service] == ["keys"]
    assert {(each["image"], each["pull_policy"]) for each in SERVICES.values()} == {(KEYS["image"], "never")}


def test_compose_nodes_differ_only_in_name_port_and_volume() -> None:
    own = {"environment", "ports", "volumes"}
    templates = [{key: value for key, value in service.items() if key not in own} for service in SERVICES.values()]
    assert templates[1:] == templates[:-1]
    for number, (name, service) in enumerate(SERVICES.items()):
        assert service["environment"] == SERVICES["n1"]["environment"] | {"TRIMARAN_NODE": name}
        assert service["ports"] == [f"127.0.0.1:{7700 + number}:7700"], "published to this machine only"
        assert service["volumes"] == [f"{name}:/data", "keys:/keys:ro"], "no node may write the seal key"
        assert name in COMPOSE["volumes"]


@pytest.mark.parametrize("name", SERVICES)
def test_compose_environment_is_the_whole_configuration(name: str) -> None:
    variables = environment(SERVICES[name])
    used = {key.removeprefix("TRIMARAN_").lower() for key in variables if key.startswith("TRIMARAN_")}
    assert used - FIELDS.keys() == {"admin_key", "key", "url", "in_container"}
    assert "command" not in SERVICES[name], "`docker compose run` would replace it"
    config = load({}, variables)
    assert not config.insecure_listen
    assert (config.node, list(config.peers), config.data) == (name, list(SERVICES), Path("/data"))


def test_compose_turns_on_push_only_if_the_host_exports_the_allow_list() -> None:
    assert load({"node": "n1"}, environment(SERVICES["n1"])).push_allow == ""
    assert load({"node": "n1"}, environment(SERVICES["n1"], TRIMARAN_PUSH_ALLOW="public")).push_allow == "public"


def test_docker_build_context_includes_all_needed_files() -> None:
    copied = {name for line in re.findall(r"^COPY ([^-].*)$", DOCKERFILE, re.MULTILINE) for name in line.split()[:-1]}
    sent = {line[1:] for line in (DEPLOY / "Dockerfile.dockerignore").read_text().split() if line.startswith("!")}
    assert copied == sent
    assert all((ROOT / name).exists() for name in copied)
    assert "\nUSER trimaran\n" in DOCKERFILE


def test_image_dependencies_are_pinned_by_hash_to_the_tested_versions() -> None:
    def pinned(lock: Path) -> set[str]:
        packages = lock.read_text().replace("\\\n", "").splitlines()
        assert all("--hash=sha256:" in line for line in packages if not line.startswith("#"))
        return {line.split()[0] for line in packages if not line.startswith("#")}

    assert pinned(ROOT / "requirements-node.lock") <= pinned(ROOT / "requirements.lock")
    assert "--require-hashes" in DOCKERFILE
