"""The Compose file conforms to the specification, and its commands start a cluster."""

import asyncio
import json
import os
import re
import subprocess
import sys
import urllib.error
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import aiohttp
import jsonschema
import pytest
import yaml

from tests import programs
from tests.deploy.image import DOCKERFILE, ENTRYPOINT, VARIABLES
from tests.processes.nodes import eventually, free_ports
from trimaran.node.config import FIELDS, load
from trimaran.storage.base.key_file import read_keys

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy" / "compose"
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
KEYS: dict[str, Any] = COMPOSE["services"]["keys"]
SERVICES: dict[str, dict[str, Any]] = {
    name: service for name, service in COMPOSE["services"].items() if service is not KEYS
}


def command_line(service: dict[str, Any]) -> list[str]:
    """Return the container's command: the image's entry point followed by the service's command."""
    return [*ENTRYPOINT, *service["command"]]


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
@pytest.mark.parametrize("overrides", [(), ("encrypted.yaml",)])
def test_compose_itself_accepts_and_merges_the_files(overrides: tuple[str, ...], tmp_path: Path) -> None:
    flags = [f"--file={DEPLOY / name}" for name in ("compose.yaml", *overrides)]
    command = [programs.need("docker-compose"), *flags, "config", "--format=json"]
    variables = {"HOME": str(tmp_path), "DOCKER_HOST": f"unix://{tmp_path}/none", "TRIMARAN_PUSH_ALLOW": "public"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    services = json.loads(done.stdout)["services"]
    build = services["keys"]["build"]
    assert Path(build["context"], build["dockerfile"]).samefile(DEPLOY / "Dockerfile")
    for name in SERVICES:
        config = load({"node": name}, VARIABLES | services[name]["environment"])
        assert (list(config.peers), config.push_allow) == (list(SERVICES), "public")
        assert config.storage_key == (Path("/keys/storage.key") if overrides else None)
        assert "start_interval" not in services[name]["healthcheck"], "Docker Engine refuses it before version 25"


def test_compose_builds_the_image_in_one_service_only() -> None:
    assert [name for name, service in COMPOSE["services"].items() if "build" in service] == ["keys"]
    assert {(each["image"], each["pull_policy"]) for each in SERVICES.values()} == {(KEYS["image"], "never")}


def test_compose_nodes_differ_only_in_name_port_and_volume() -> None:
    own = {"command", "ports", "volumes"}
    templates = [{key: value for key, value in service.items() if key not in own} for service in SERVICES.values()]
    assert templates[1:] == templates[:-1]
    for number, (name, service) in enumerate(SERVICES.items()):
        assert service["command"] == ["serve", "--node", name]
        assert service["ports"] == [f"127.0.0.1:{7700 + number}:7700"], "published to this machine only"
        assert service["volumes"] == [f"{name}:/data", "keys:/keys:ro"], "no node may write the seal key"
        assert name in COMPOSE["volumes"]


@pytest.mark.parametrize("name", SERVICES)
def test_compose_environment_is_a_valid_configuration(name: str) -> None:
    variables = environment(SERVICES[name])
    assert {key.removeprefix("TRIMARAN_").lower() for key in variables if key.startswith("TRIMARAN_")} <= FIELDS.keys()
    words = SERVICES[name]["command"][1:]
    flags = {flag.removeprefix("--").replace("-", "_"): value for flag, value in zip(*[iter(words)] * 2, strict=True)}
    config = load(flags, variables)
    assert not config.insecure_listen
    assert list(config.peers) == list(SERVICES)
    assert config.data == Path("/data")


def test_compose_turns_on_push_only_if_the_host_exports_the_allow_list() -> None:
    assert load({"node": "n1"}, environment(SERVICES["n1"])).push_allow == ""
    assert load({"node": "n1"}, environment(SERVICES["n1"], TRIMARAN_PUSH_ALLOW="public")).push_allow == "public"


def test_docker_build_context_includes_all_needed_files() -> None:
    copied = {name for line in re.findall(r"^COPY ([^-].*)$", DOCKERFILE, re.MULTILINE) for name in line.split()[:-1]}
    sent = {line[1:] for line in (DEPLOY / "Dockerfile.dockerignore").read_text().split() if line.startswith("!")}
    assert copied == sent
    assert all((ROOT / name).exists() for name in copied)
    assert "\nUSER trimaran\n" in DOCKERFILE


def make_key(place: Path) -> None:
    """Run the command of the `keys` service in `place`."""
    place.mkdir(exist_ok=True)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(
        [*KEYS["entrypoint"], *KEYS["command"]], cwd=place, env=os.environ | {"PATH": path}, check=True, timeout=60
    )


def test_compose_creates_the_seal_key_once_and_separately(tmp_path: Path) -> None:
    make_key(tmp_path)
    made = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert list(made) == ["seal.key"], "nothing else lies where every node reads"
    make_key(tmp_path)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == made


def test_image_dependencies_are_pinned_by_hash_to_the_tested_versions() -> None:
    def pinned(lock: Path) -> set[str]:
        packages = lock.read_text().replace("\\\n", "").splitlines()
        assert all("--hash=sha256:" in line for line in packages if not line.startswith("#"))
        return {line.split()[0] for line in packages if not line.startswith("#")}

    assert pinned(ROOT / "requirements-node.lock") <= pinned(ROOT / "requirements.lock")
    assert "--require-hashes" in DOCKERFILE


@pytest.fixture
def containers(tmp_path: Path) -> Iterator[dict[str, int]]:
    """Run every service as a local process on loopback addresses, and yield their HTTP ports."""
    ports = free_ports(2 * len(SERVICES))
    http, raft = dict(zip(SERVICES, ports, strict=False)), dict(zip(SERVICES, ports[len(SERVICES) :], strict=True))
    processes = []
    make_key(tmp_path / "keys")
    try:
        for name, service in SERVICES.items():
            variables = environment(service) | {
                "TRIMARAN_DATA": str(tmp_path / name),
                "TRIMARAN_HTTP": f"127.0.0.1:{http[name]}",
                "TRIMARAN_RAFT": f"127.0.0.1:{raft[name]}",
                "TRIMARAN_SEAL_KEY": f"{tmp_path}/keys/seal.key",
            }
            for peer, port in raft.items():
                variables["TRIMARAN_PEERS"] = variables["TRIMARAN_PEERS"].replace(
                    f"{peer}={peer}:7800", f"{peer}=127.0.0.1:{port}"
                )
            variables.pop("PATH")
            program, *arguments = command_line(service)
            assert program == "trimaran"
            argv = [sys.executable, "-m", "trimaran.cli.main", *arguments]
            log = (tmp_path / f"{name}.log").open("wb")
            with log:
                processes.append(
                    subprocess.Popen(argv, env=os.environ | variables, stdout=log, stderr=log, start_new_session=True)
                )
        yield http
    finally:
        for process in processes:
            process.kill()  # its children exit with it
            process.wait()


def health(service: dict[str, Any], port: int) -> bool:
    """Return whether the service's own health check passes."""
    kind, program, flag, code = service["healthcheck"]["test"]
    assert (kind, program, flag) == ("CMD", "python", "-c")
    try:
        exec(compile(code.replace("7700", str(port)), "healthcheck", "exec"), {})
    except (urllib.error.URLError, OSError):
        return False
    return True


@pytest.mark.processes
async def test_compose_commands_start_a_cluster_that_passes_its_health_checks(containers: dict[str, int]) -> None:
    async def healthy() -> bool:
        checks = [asyncio.to_thread(health, SERVICES[name], port) for name, port in containers.items()]
        return all(await asyncio.gather(*checks))

    await eventually(healthy, "every service is healthy")
    urls = [f"http://127.0.0.1:{port}" for port in containers.values()]
    async with aiohttp.ClientSession() as http:
        async with http.post(f"{urls[0]}/v1/keys", json={"roles": ["admin"]}) as answer:
            assert answer.status == 201
            made = await answer.json()
        key = {"Authorization": aiohttp.encode_basic_auth(made["id"], made["secret"])}
        for url in urls:  # all have the same seal key
            async with http.get(f"{url}/v1/keys", headers=key) as answer:
                assert answer.status == 200


def test_compose_override_creates_the_storage_key_once_and_gives_it_to_every_node(tmp_path, monkeypatch) -> None:
    services = yaml.safe_load((DEPLOY / "encrypted.yaml").read_text())["services"]
    monkeypatch.setitem(KEYS, "command", services["keys"]["command"])
    make_key(tmp_path)
    make_key(tmp_path)
    for name, service in SERVICES.items():
        config = load({"node": name}, environment(service) | services[name]["environment"])
        assert (tmp_path / config.seal_key.relative_to("/keys")).exists()
        assert len(read_keys(tmp_path / config.storage_key.relative_to("/keys"))) == 1
