"""Push targets in definitions files, whose credentials are compared but never shown."""

import pytest
from standardwebhooks import Webhook

from trimaran.api.access.sealing import SealFile, make
from trimaran.api.push.endpoints import Endpoint, seal_endpoint
from trimaran.api.push.webhooks import new_secret
from trimaran.cli.definitions.push import exported_target
from trimaran.storage.operations.push.commands import PutPushTarget
from trimaran.storage.records.push import PushSettings

pytestmark = pytest.mark.slow

FILE = """[queues.mails.push]
url = { env = "HOOK_URL" }
secret = { env = "HOOK_SECRET" }
headers = { Authorization = { env = "HOOK_TOKEN" }, X-Team = "shop" }
"""


async def trial(operator):
    await operator.http("POST", "queues/mails/push/test", {})
    return operator.endpoint.requests[-1]


async def test_push_credentials_come_from_the_environment_and_rotate(operator, monkeypatch):
    secrets, printed = [new_secret(), new_secret()], ""
    monkeypatch.setenv("HOOK_URL", f"{operator.endpoint.url}?key=hush")
    for number, secret in enumerate(secrets):
        monkeypatch.setenv("HOOK_SECRET", secret)
        monkeypatch.setenv("HOOK_TOKEN", f"Bearer hush{number}\n")
        printed += await operator.apply(FILE)
        assert await operator.diff(FILE) == "No changes.\n"
    for name in ("HOOK_URL", "HOOK_SECRET", "HOOK_TOKEN"):
        monkeypatch.setenv(name, "")
    assert "current values are kept: HOOK_SECRET, HOOK_TOKEN, HOOK_URL" in await operator.apply(
        FILE + "concurrency = 2"
    )
    assert "including HOOK_TOKEN" in await operator.apply(FILE.replace("shop", "other"), code=2)
    body, headers = await trial(operator)
    assert (headers["authorization"], headers["x-team"]) == ("Bearer hush1", "shop")
    assert all(Webhook(secret).verify(body, headers) for secret in secrets)
    exported = await operator.export()
    assert "hush" not in printed + exported
    assert "whsec_" not in printed + exported
    assert "No changes." in await operator.diff(exported, "--prune")
    await operator.apply(FILE.partition("headers")[0])
    assert "authorization" not in (await trial(operator))[1]
    assert "concurrency" not in await operator.export()


async def test_push_target_is_restored_from_the_file_after_the_seal_key_was_lost(operator, monkeypatch, tmp_path):
    await operator.apply("[queues.mails]")
    make(lost := tmp_path / "seal.key")
    sealed = seal_endpoint(SealFile(lost), "mails", Endpoint(operator.endpoint.url, secret := new_secret()))
    await operator.node.client.submit(PutPushTarget("mails", PushSettings(sealed), 0), timeout_ms=1000)
    assert 'url = { env = "PUSH_MAILS_URL" }' in await operator.export()
    monkeypatch.setenv("HOOK_URL", operator.endpoint.url)
    monkeypatch.setenv("HOOK_TOKEN", "token")
    assert "has lost its seal key, needs HOOK_SECRET" in await operator.apply(FILE, code=2)
    monkeypatch.setenv("HOOK_SECRET", secret)
    await operator.apply(FILE)
    assert Webhook(secret).verify(*await trial(operator))
    assert await operator.diff(FILE) == "No changes.\n"


@pytest.mark.parametrize(
    "url",
    [
        "http://hush@{}/",
        "http://a:hush@{}/",
        "http://{}/?hush",
        "http://{}/hush",
        "http://{}/hush.A1.b2%2B",
        "http://{}/a/hushX0123456789ab",
    ],
)
async def test_push_url_with_a_credential_is_not_printed(operator, url):
    output = await operator.apply(f'queues.mails.push.url = "{url.format(operator.endpoint.url.split("/")[2])}"')
    assert "hush" not in output + await operator.export()
    assert "trimaran push rotate-secret mails" in output


def test_push_targets_with_similar_names_get_different_variables():
    names = ("a-fifo", "a_fifo", "a.fifo", "A-fifo")
    assert len({exported_target({"queue": name, "url": None, "header_names": []})["url"] for name in names}) == 4
