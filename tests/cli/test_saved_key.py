"""A saved key is sent only to the URLs of its own cluster."""

import pytest

from trimaran.cli.terminal.saved_key import authorization, credentials, key_file, save, urls_file
from trimaran.cli.terminal.services import export_credentials
from trimaran.client.saved_keys import SAVED_KEY_VARIABLE
from trimaran.client.transport.settings import Settings


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("TRIMARAN_KEY", "")
    monkeypatch.setenv(SAVED_KEY_VARIABLE, "")


def is_sent(urls):
    """Whether commands, load generators and the clients in a worker send the key. They must agree."""
    export_credentials()
    in_worker = "Authorization" in Settings(urls, None, None, "application/json").headers
    (result,) = {bool(credentials(urls)), bool(authorization(urls)), in_worker}
    return result


def test_saved_key_is_sent_only_to_its_own_urls():
    save("ID", "secret", "https://n1.test:7700,https://mq.test/a")
    own = ["https://N1.test:7700/", "https://mq.test:443/a,https://n1.test:7700"]
    others = ["http://n1.test:7700", "https://n1.test:7701", "https://mq.test/b", "http://127.0.0.1:7700"]
    others += ["https://n1.test:7700,https://other.test", "https://n1.test:7700@other.test"]
    assert [each for each in own + others if is_sent(each)] == own


def test_saved_key_without_urls_is_sent_only_to_this_machine_until_its_urls_are_listed():
    key_file().parent.mkdir()
    key_file().write_text("ID:secret\n")
    assert [is_sent(each) for each in ("localhost:7700", "https://n1.test:7700")] == [True, False]
    urls_file().write_text("https://n1.test:7700\n")
    assert [is_sent(each) for each in ("localhost:7700", "https://n1.test:7700")] == [False, True]
