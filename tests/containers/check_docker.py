"""The manual's procedures under a real engine. `make test-containers` runs this file; `make test` does not."""

import re

import pytest

from tests.containers.terminal import Terminal, block, header
from tests.releases.checkout import LAST_RELEASE
from trimaran.storage.levels import LEVEL_MAX

PAGE = "docs/operate/containers.md"
PROJECT_PAGE = "docs/start/quickstart.md"
BUILD = block(PAGE, "Containers", "docker build")
CHOOSE_KEY = block(PAGE, "Containers", "export")
EXAMPLE = block("README.md", "With Python", language="python")
EXAMPLE_OUTPUT = "{'item': 'sloop', 'oars': 2}"
BOTO3 = """
import boto3
sqs = boto3.client("sqs")
url = sqs.create_queue(QueueName="by-boto3")["QueueUrl"]
sqs.send_message(QueueUrl=url, MessageBody="signed")
print(sqs.receive_message(QueueUrl=url)["Messages"][0]["Body"])
"""
SIGN_IN = """curl --fail --silent --location --cookie-jar cookies --header 'Origin: http://localhost:7700' \\
    --data "id=${TRIMARAN_KEY%%:*}&secret=${TRIMARAN_KEY#*:}&to=/console/queues" localhost:7700/console/sign-in"""
WEBHOOK = """
import base64, hmac, os
from http.server import BaseHTTPRequestHandler, HTTPServer

class Hook(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        secret = base64.b64decode(os.environ["WEBHOOK_SECRET"].removeprefix("whsec_"))
        signed = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}.{body}"
        signature = base64.b64encode(hmac.digest(secret, signed.encode(), "sha256")).decode()
        print("verified" if signature in self.headers["webhook-signature"] else "forged", body, flush=True)
        self.send_response(204)
        self.end_headers()

HTTPServer(("0.0.0.0", 8000), Hook).serve_forever()
"""


@pytest.fixture
def terminal(docker, tmp_path):
    terminal = Terminal(docker, tmp_path)
    terminal.check_out()
    yield terminal
    print(docker.run(f"docker ps -aq --filter name={docker.name} | xargs -rn1 docker logs --tail 20").output)  # noqa: T201
    docker.remove()


def use_from_the_host(terminal):
    """Run the README's example and boto3, and sign in to the console."""
    (terminal.folder / "example.py").write_text(EXAMPLE)
    (terminal.folder / "aws.py").write_text(BOTO3)
    assert EXAMPLE_OUTPUT in terminal.type("python -P example.py")
    assert "signed" in terminal.type(block(PAGE, "One node", "AWS_") + "python -P aws.py")
    assert "by-boto3" in terminal.type(SIGN_IN)
    assert "401" in terminal.refused("curl --fail localhost:7700/v1/queues")


def test_docker_run_gives_a_broker_that_the_host_can_use(terminal):
    assert "Installing build dependencies" not in terminal.type(block("README.md", "With Docker", "docker build"))
    (terminal.folder / "example.py").write_text(EXAMPLE)
    inside = "docker exec -i -e TRIMARAN_KEY trimaran python - < example.py"
    assert EXAMPLE_OUTPUT in terminal.type(inside), "the client waits for the starting node"
    terminal.docker.remove()

    terminal.type(BUILD + CHOOSE_KEY + block(PAGE, "One node", "docker run"))
    use_from_the_host(terminal)
    assert terminal.type("docker stop trimaran >/dev/null; docker wait trimaran").strip() == "0"


def test_docker_image_compiles_no_module_at_a_start(terminal):
    terminal.type(BUILD)
    imports = "import trimaran.cli.main, trimaran.node.gateway, trimaran.cluster.backup.s3, urllib.request"
    (terminal.folder / "start.py").write_text(imports)
    trace = terminal.type("docker run --rm -i --entrypoint python trimaran -v - < start.py")
    loaded = re.findall(r"^# code object from '?([^'\s]+)", trace, re.MULTILINE)
    assert len(loaded) > 300
    assert [path for path in loaded if not path.endswith(".pyc")] == []


def test_docker_run_without_a_key_is_closed_and_its_advice_works(terminal):
    terminal.type(BUILD + block(PAGE, "One node", "docker run"))
    refusal = terminal.refused("trimaran queues")
    assert "TRIMARAN_ADMIN_KEY" in refusal
    assert "docker exec" in refusal
    assert "docker exec" in terminal.type("curl --silent --header 'Sec-Fetch-Site: none' localhost:7700/console")
    assert "on the host" in terminal.refused("docker exec trimaran trimaran keys create --role admin --save")
    created = terminal.type("docker exec trimaran trimaran keys create --role admin")
    assert "-e TRIMARAN_KEY" in terminal.refused("docker exec trimaran trimaran queues")
    terminal.type(f"export {re.findall(r'TRIMARAN_KEY=[A-Za-z0-9:]+', created)[0]}")
    assert "orders" in terminal.type("docker exec -e TRIMARAN_KEY trimaran trimaran queues")
    use_from_the_host(terminal)


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("-v $PWD/docs:/data", "chown -R 7700 HOST_PATH"),
        ("--user 1000 -e TRIMARAN_ADMIN_KEY=LOCALDEVELOPMENT:only-for-development", "chown -R 1000 HOST_PATH"),
        ("-v $PWD/private:/key -e TRIMARAN_ADMIN_KEY_FILE=/key", "chown -R 7700 HOST_PATH"),
        ("-v $PWD/missing.toml:/queues.toml -e TRIMARAN_APPLY=/queues.toml", "missing on the host"),
        ("-e TRIMARAN_APPLY=queues.toml", "inside the container"),
    ],
)
def test_docker_run_explains_a_wrong_mount(terminal, flags, advice):
    terminal.type(BUILD + "install -m 600 /dev/null private")
    assert advice in terminal.refused(f"docker run --name trimaran {flags} trimaran")
    assert "docker exec" in terminal.refused("docker run --rm $(docker images -q trimaran) queues")


def test_project_compose_file_delivers_a_webhook_and_serves_ci(terminal):
    terminal.type(BUILD + "rm -rf ./*")
    files = {
        "compose.yaml": terminal.renamed(block(PROJECT_PAGE, "In your Compose file", language="yaml")),
        "queues.toml": block(PROJECT_PAGE, "In your Compose file", language="toml"),
        "Dockerfile": 'FROM python:3.15-slim\nCOPY hook.py /\nSTOPSIGNAL SIGINT\nCMD ["python", "/hook.py"]',
        "hook.py": WEBHOOK,
        "test_app.py": "import trimaran\ndef test_send():\n    trimaran.Client().queue('orders').send('declared')",
    }
    for name, text in files.items():
        (terminal.folder / name).write_text(text)
    terminal.type(block(PROJECT_PAGE, "In your Compose file"))
    terminal.until("docker compose logs app | grep 'verified.*Welcome aboard'")
    assert "No problems" in terminal.type("docker compose exec broker trimaran doctor")
    terminal.type("docker compose down --volumes")
    assert "1 passed" in terminal.type(block(PROJECT_PAGE, "In CI"))
    terminal.type("echo 'concurrency = 0' >> queues.toml; docker compose up --detach broker")
    terminal.until("(docker compose exec broker trimaran ready || true) | grep 'file was not applied'")


def test_compose_first_use_and_a_killed_node(terminal):
    (terminal.folder / "queues.toml").write_text("[queues.declared]")
    terminal.type(CHOOSE_KEY + block(PAGE, "Docker Compose"))
    use_from_the_host(terminal)
    assert "No problems" in terminal.type("docker compose run --rm n3 doctor")
    lost = terminal.type("echo $TRIMARAN_KEY").partition(":")[0]

    terminal.type("export TRIMARAN_APPLY=$PWD/queues.toml COMPOSE_FILE=$COMPOSE_FILE:deploy/compose/apply.yaml")
    terminal.type("docker compose up --wait; trimaran send declared 'sent before the kill'")
    terminal.type(CHOOSE_KEY)
    reset = terminal.type("docker compose exec n1 trimaran keys reset")
    terminal.type(f"export {re.findall(r'TRIMARAN_KEY=[A-Za-z0-9:]+', reset)[0]}")
    terminal.until(f"trimaran keys list | grep {lost}")

    commands = header("compose.yaml").replace(CHOOSE_KEY, "")
    assert "kill n1" in commands
    terminal.type(commands)
    terminal.until("docker compose run --rm n1 receive declared --ack | grep 'sent before the kill'")


def test_compose_upgrade_encryption_backup_and_restore(terminal):
    terminal.check_out(LAST_RELEASE.commit)
    released = str(terminal.folder / PAGE)
    terminal.type(block(released, "Containers", "export") + block(released, "Docker Compose", "up --build"))
    bodies = [f"readable message {number}" for number in range(200)]
    (terminal.folder.parent / "bodies.txt").write_text("\n".join(bodies))
    terminal.type("trimaran queues create orders; trimaran send orders --file ../bodies.txt")

    terminal.type(block(PAGE, "Upgrade from an older release"))
    assert "readable message" in terminal.type("grep -rhoa 'readable message' ~/trimaran-n3")

    terminal.check_out()
    assert f"level {LEVEL_MAX}" in terminal.type(
        "export COMPOSE_FILE=deploy/compose/compose.yaml\n" + block(PAGE, "Upgrade")
    )

    readable = "for n in n1 n2 n3; do docker compose exec $n grep -rl 'readable message' /data || true; done"
    assert terminal.type(readable).count("/data/") >= 3
    terminal.type(header("encrypted.yaml"))
    assert "/data/" not in terminal.type(readable)

    for name in ("storage.key", "seal.key"):
        assert "All others are retired" in terminal.type(block(PAGE, "Rotate the keys").replace("storage.key", name))

    forgotten = "docker compose stop n3; docker compose -f deploy/compose/compose.yaml run --rm n3 serve"
    assert "add encrypted.yaml" in terminal.refused(forgotten)

    terminal.type(block(PAGE, "Back up"))
    (export,) = re.findall(r".*> ~.*", block(PAGE, "Back up"))
    assert "cannot overwrite" in terminal.refused(export)
    terminal.until("docker compose logs backup | grep '200 messages'")
    restored = terminal.type(block(PAGE, "Restore", "down"))
    (restore_id,) = re.findall(r"--restore-id (\S+)", restored)
    terminal.type(block(PAGE, "Restore", "RESTORE_ID").replace("RESTORE_ID", restore_id))
    assert "/data/" not in terminal.type(readable)
    terminal.until("docker compose exec n2 trimaran doctor")
    received = terminal.type("docker compose kill n1; docker compose run --rm n1 receive orders --max 200 --wait 20s")
    assert re.findall(r"readable message \d+", received) == bodies
