"""The image and the Compose file under a real engine. `make test-containers` runs this file; `make test` does not."""

from tests.manual.pages import ROOT


def test_compose_starts_three_nodes(docker, tmp_path):
    text = (ROOT / "deploy/compose/compose.yaml").read_text().replace("../..", str(ROOT)).replace("65536", "20000")
    (tmp_path / "compose.yaml").write_text(text.replace(": trimaran\n", f": {docker.name}\n"))
    built = docker.ok("docker compose --progress plain up --build --wait", tmp_path)
    assert "Installing build dependencies" not in built
    assert docker.ok("docker compose exec n1 trimaran cluster", tmp_path).count("voter") == 3
    docker.ok("curl --fail localhost:7702/readyz")
    docker.ok("""python -c 'import boto3, urllib.request as r; r.urlopen("http://localhost:7701/readyz")'""")
    (tmp_path / "shared").write_text("mounted")
    mount = f"docker run --rm --entrypoint cat -v $PWD/shared:/shared {docker.name} /shared"
    assert docker.ok(mount, tmp_path) == "mounted"
