"""The stages of a rotation of the seal key, the certificates that are derived from it, and the routes."""

import ssl
import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.api.keys import SEAL, basic, keyed_gateway, make_key
from tests.api.test_serve import certified
from tests.api.validated_requests import ask
from tests.cluster.network.test_tls import shake_hands
from trimaran.api.access import sealing
from trimaran.api.access.reset import AccessReset
from trimaran.api.access.reset_files import ResetRequest, write_request
from trimaran.api.access.seal_check import check_seal_key, describe_seal_keys
from trimaran.api.access.sealing import Sealer, SealError, SealFile, read
from trimaran.api.access.signing import certificate_path
from trimaran.api.native.admin.key_rotation import KeyRotation
from trimaran.api.push.endpoints import Endpoint, open_endpoint, seal_endpoint
from trimaran.cluster.network.key_password import VARIABLE
from trimaran.cluster.network.tls import Tls
from trimaran.cluster.network.wire import NodeKeys, SelfChecks
from trimaran.node import derived_tls
from trimaran.storage.base.private_files import write_atomically
from trimaran.storage.base.seal_file import encode, fingerprint, id_of
from trimaran.storage.operations.access_keys import CreateAccessKey, ListAccessKeys
from trimaran.storage.operations.aws import AddSigningKey, ListSigningKeys
from trimaran.storage.operations.key_record import RecordKeys
from trimaran.storage.operations.push.commands import PutPushTarget
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.queries.answer import answer
from trimaran.storage.records import KeyGrant, Trust
from trimaran.storage.records.key_record import KeyHistory, RecordedKey
from trimaran.storage.records.push import PushSettings

ADMIN, SHOP, SECRET = "TRIADMINADMINADMIN01", "TRISHOPSHOPSHOPSHOP1", "s" * 40
OLDEST, OLD, NEW = bytes(32), b"o" * 32, b"\xff" * 32
PATH = "/v1/cluster/encryption"


def report(client, *files, in_use, storage=None):
    """Let each node report a seal key file."""
    names = [f"n{number}" for number in range(1, len(files) + 1)]
    status = type(client).status(client)
    client.status = lambda: replace(status, nodes=[replace(status.nodes[0], name=name) for name in names])
    client.self_checks = lambda: {
        name: keys and SelfChecks(fingerprint(in_use), storage_keys=storage, seal_keys=NodeKeys([*map(id_of, keys)]))
        for name, keys in zip(names, files, strict=True)
    }


def as_admin(node, method, path, document=None, **headers):
    return ask(node, method, path, document, Authorization=basic(ADMIN, SECRET), **headers)


async def test_seal_key_rotation_waits_for_every_member_and_reseals_every_secret(tmp_path):
    path = tmp_path / "seal.key"
    async with keyed_gateway(seal_key=path) as node:
        client, old = node.client, read(SEAL)
        write_atomically(path, encode([NEW, old]))
        seal = SealFile(path, lambda: client.key_record().seal)
        make_key(node, ADMIN, SECRET, "admin")
        grants, trusts = [KeyGrant(("producer",), ("b",))], [Trust("k8s", "sub", "shop")]
        client._apply(CreateAccessKey(SHOP, Sealer(old).seal(SHOP, SECRET), ["consumer"], ["a"], "", grants, trusts))
        client._apply(AddSigningKey(Sealer(old).seal(certificate_path(b"pem"), "private"), b"pem"))
        await as_admin(node, "PUT", "/v1/queues/q", {})
        endpoint = Endpoint("https://example.com/", "whsec")
        client._apply(PutPushTarget("q", PushSettings(seal_endpoint(seal, "q", endpoint)), 0))
        creation = ("POST", "/v1/keys", {"roles": ["viewer"]})
        created = await as_admin(node, *creation, Idempotency_Key="once")
        before = answer(client.store, ListAccessKeys())[0].keys
        rotation = KeyRotation(client, seal, 1000)
        retirement = ("POST", f"{PATH}/retire", {"kind": "seal", "key_id": id_of(NEW)})

        for last in (None, [old], [old, NEW]):
            report(client, [NEW, old], [NEW, old], last, in_use=old)
            await rotation.step()
            assert seal.sealer().fingerprint == fingerprint(old)
            refused = await as_admin(node, *retirement)
            assert (refused.status, "n3 " in refused["detail"]) == (409, True)

        report(client, *[[NEW, old]] * 3, in_use=old)
        await rotation.step()
        only_new = Sealer(NEW)
        after = answer(client.store, ListAccessKeys())[0].keys
        assert [replace(key, sealed=b"") for key in after] == [replace(key, sealed=b"") for key in before]
        assert {only_new.open(key.id, key.sealed) for key in after} == {SECRET, created["secret"]}
        assert only_new.open(certificate_path(b"pem"), answer(client.store, ListSigningKeys())[0].keys[0].sealed)

        make_key(node, "TRILATELATELATELATE1", SECRET, "viewer")
        report(client, *[[NEW, old]] * 3, in_use=NEW)
        assert (await as_admin(node, *retirement)).status == 204
        shown = (await as_admin(node, "GET", PATH))["seal"]["keys"]
        assert [(key["id"], key["state"]) for key in shown] == [(id_of(NEW), "current"), (id_of(old), "retired")]
        assert all(only_new.has_sealed(key.sealed) for key in answer(client.store, ListAccessKeys())[0].keys)
        assert open_endpoint(seal, answer(client.store, GetPushTarget("q"))[0].target) == endpoint
        assert not seal.sealer().has_sealed(before[0].sealed), "the retired key is still in the file"
        assert (await as_admin(node, *creation, Idempotency_Key="once"))["secret"] == created["secret"]

        make_key(node, "TRILATELATELATELATE2", SECRET, "viewer")
        await rotation.step()
        assert all(only_new.has_sealed(key.sealed) for key in answer(client.store, ListAccessKeys())[0].keys)


async def test_seal_key_that_opens_no_access_key_never_becomes_current(tmp_path):
    async with keyed_gateway() as node:
        client = node.client
        make_key(node, ADMIN, SECRET, "admin")
        report(client, [NEW], in_use=NEW)
        checks = replace(client.self_checks()["n1"], trouble="its seal key is wrong")
        client.self_checks = lambda: {"n1": checks}
        await KeyRotation(client, SealFile(SEAL), 1000).step()
        assert not client.key_record().seal.keys


def check(seal, client):
    keys = answer(client.store, ListAccessKeys())[0].keys
    return replace(
        check_seal_key(seal, keys, client.status(), {}, derives_certificates=False), seal_keys=describe_seal_keys(seal)
    )


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_running_node_keeps_the_seal_key_that_its_file_loses(tmp_path, is_recorded):
    sealing.make(SEAL)
    path, right = tmp_path / "seal.key", read(SEAL)
    write_atomically(path, encode([right]))
    async with keyed_gateway(seal_key=path) as node:
        client, seal = node.client, node._server.keys.seal_file
        make_key(node, ADMIN, SECRET, "admin")
        if is_recorded:
            client._apply(RecordKeys("seal", id_of(right)))
        write_atomically(path, encode([NEW]))
        assert (await as_admin(node, "POST", "/v1/keys", {"roles": ["viewer"]})).status == 201
        assert all(Sealer(right).has_sealed(key.sealed) for key in answer(client.store, ListAccessKeys())[0].keys)
        checks = check(seal, client)
        assert (checks.trouble, [each.code for each in checks.notices]) == (None, ["seal-key-unreadable"])
        assert f"lacks the key {id_of(right)}" in checks.seal_keys.file_error
        client.self_checks = lambda: {"n1": checks}
        await KeyRotation(client, seal, 1000).step()
        assert client.key_record().seal.current == id_of(right) * is_recorded
        assert (await as_admin(node, "POST", f"{PATH}/retire", {"kind": "seal", "key_id": id_of(NEW)})).status == 409
        write_atomically(path, encode([right]))
        assert not check(seal, client).notices


async def test_file_without_the_current_seal_key_seals_nothing_and_never_becomes_current(tmp_path):
    """The node has started with that file, which opens one of the access keys."""
    write_atomically(tmp_path / "seal.key", encode([NEW]))
    async with keyed_gateway(seal_key=tmp_path / "seal.key") as node:
        client, seal = node.client, node._server.keys.seal_file
        client._apply(RecordKeys("seal", id_of(OLD)))
        client._apply(CreateAccessKey(ADMIN, Sealer(NEW).seal(ADMIN, SECRET), ["admin"], ["*"], ""))
        refused = await as_admin(node, "POST", "/v1/keys", {"roles": ["viewer"]})
        assert (refused.status, id_of(OLD) in refused["detail"]) == (409, True)
        assert (await as_admin(node, "POST", "/v1/cluster/signing-key", {})).status == 503
        assert check(seal, client).trouble
        report(client, [NEW], in_use=NEW)
        await KeyRotation(client, seal, 1000).step()
        assert (await as_admin(node, "POST", f"{PATH}/retire", {"kind": "seal", "key_id": id_of(NEW)})).status == 409
        assert [key.id for key in client.key_record().seal.keys] == [id_of(OLD)]


async def test_access_key_that_no_seal_key_opens_is_shown_and_blocks_the_retirement(tmp_path):
    write_atomically(tmp_path / "seal.key", encode([NEW]))
    async with keyed_gateway(seal_key=tmp_path / "seal.key") as node:
        client, seal = node.client, node._server.keys.seal_file
        client._apply(RecordKeys("seal", id_of(NEW), [id_of(OLD)]))
        for key_id, key in ((ADMIN, NEW), (SHOP, OLD)):
            client._apply(CreateAccessKey(key_id, Sealer(key).seal(key_id, SECRET), ["admin"], ["*"], ""))
        report(client, [NEW], in_use=NEW)
        refused = await as_admin(node, "POST", f"{PATH}/retire", {"kind": "seal", "key_id": id_of(NEW)})
        assert (refused.status, SHOP in refused["detail"]) == (409, True)
        client.self_checks = lambda: {"n1": check(seal, client)}
        shown = (await as_admin(node, "GET", PATH))["seal"]
        assert (shown["state"], f"Append the seal key {id_of(OLD)}" in shown["nodes"][0]["next_step"]) == (
            "incomplete",
            True,
        )
        client._apply(RecordKeys("seal", id_of(NEW), retires=True))
        write_atomically(seal.path, encode([NEW, OLD]))
        await KeyRotation(client, seal, 1000).step()
        assert not check(seal, client).notices


@pytest.mark.parametrize("is_in_memory", [False, True])
async def test_reset_after_a_lost_seal_key_makes_the_new_one_current(tmp_path, is_in_memory):
    path = tmp_path / "seal.key"
    write_atomically(path, encode([OLD if is_in_memory else NEW]))
    async with keyed_gateway(seal_key=path) as node:
        client, seal = node.client, node._server.keys.seal_file
        client._apply(RecordKeys("seal", id_of(OLD)))
        client._apply(CreateAccessKey(SHOP, Sealer(OLD).seal(SHOP, SECRET), ["admin"], ["*"], ""))
        write_atomically(path, encode([NEW]))
        client.self_checks = lambda: {"n1": check(seal, client)}
        write_request(tmp_path, ResetRequest(ADMIN, SECRET, time.time() + 3600, seal_key_lost=True))
        await AccessReset(client, seal, tmp_path, 1000).attempt()
        assert client.key_record().seal.current == id_of(NEW)
        assert (await as_admin(node, "POST", "/v1/keys", {"roles": ["viewer"]})).status == 201
        assert all(Sealer(NEW).has_sealed(key.sealed) for key in answer(client.store, ListAccessKeys())[0].keys)
        assert not check(seal, client).notices


def test_retired_seal_key_alone_is_refused_with_the_current_id(tmp_path):
    write_atomically(tmp_path / "seal.key", encode([OLD]))
    history = KeyHistory([RecordedKey(id_of(NEW), "current", 0), RecordedKey(id_of(OLD), "retired", 0)])
    with pytest.raises(SealError, match=f"was retired.*{id_of(NEW)}"):
        SealFile(tmp_path / "seal.key", lambda: history).sealer()


def test_node_that_switches_its_seal_key_first_stays_ready_and_one_without_its_file_is_critical(tmp_path):
    write_atomically(tmp_path / "seal.key", encode([NEW, OLD]))
    seal = SealFile(tmp_path / "seal.key", lambda: KeyHistory([RecordedKey(id_of(NEW), "current", 0)]))
    others = dict.fromkeys(("n2", "n3"), SelfChecks(fingerprint(OLD), seal_keys=describe_seal_keys(seal)))
    status = SimpleNamespace(node="n1", nodes=[SimpleNamespace(name=name, trouble=None) for name in ("n1", *others)])
    assert check_seal_key(seal, [], status, others, derives_certificates=True) == SelfChecks(fingerprint(NEW))
    seal.path.unlink()
    (notice,) = check_seal_key(seal, [], status, others, derives_certificates=True).notices
    assert (notice.code, notice.severity) == ("seal-key-unreadable", "critical")
    assert "is gone" in describe_seal_keys(seal).file_error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("one", "other", "retired", "connects"),
    [
        ([NEW, OLD], [OLD], [], True),
        ([NEW, OLD], [NEW], [], True),
        ([NEW, OLD, OLDEST], [OLDEST], [], True),
        ([NEW, OLD], [NEW, OLD], [OLD], True),
        ([NEW, OLD], [OLD], [OLD], False),
        ([NEW, OLD], [OLDEST, OLD], [OLD], False),
        ([NEW], [OLD], [], False),
    ],
)
def test_derived_certificates_connect_nodes_that_share_a_seal_key_until_it_is_retired(
    tmp_path, monkeypatch, one, other, retired, connects
):
    """n1 has restarted after it learned of the retirement. n2 is empty, and knows of none."""
    monkeypatch.setenv(VARIABLE, "")
    derived_tls.trusted_keys(tmp_path / "n1" / "tls", one, [*map(id_of, retired)])
    nodes = []
    for name, keys in (("n1", one), ("n2", other)):
        write_atomically(tmp_path / f"{name}.key", encode(keys))
        files = certified(tmp_path, name, tmp_path / f"{name}.key")._files
        monkeypatch.setenv(VARIABLE, "")  # a backup process has only the file
        nodes.append(Tls(files, name))
    for server, client in (nodes, nodes[::-1]):
        if connects:
            assert set(shake_hands(server.server_context(), client.client_context())[:2]) == {"n1", "n2"}
        else:
            with pytest.raises(ssl.SSLError):
                shake_hands(server.server_context(), client.client_context())


async def test_encryption_becomes_required_once_every_node_has_it_unless_that_was_declined():
    async with keyed_gateway() as node:
        client, key_id = node.client, "ab" * 8
        rotation = KeyRotation(client, SealFile(SEAL), 1000)
        for stored, is_required in (("", None), (key_id, True)):
            report(client, [OLD], in_use=OLD, storage=NodeKeys([key_id], {"s": stored}))
            await rotation.step()
            assert client.key_record().requires_encryption is is_required
        assert (await ask(node, "PUT", PATH, {"required": False})).status == 204
        await rotation.step()
        assert client.key_record().requires_encryption is False


async def test_encryption_is_required_only_once_every_node_has_it_and_can_always_be_lifted():
    async with keyed_gateway() as node:
        client, key_id = node.client, "ab" * 8
        for stores in (None, NodeKeys([], {"s": ""}), NodeKeys([key_id], {"s": ""})):
            report(client, [OLD], in_use=OLD, storage=stores)
            assert (await ask(node, "PUT", PATH, {"required": True}))["type"] == "urn:trimaran:keys-not-ready"
        client._apply(RecordKeys("storage", "cd" * 8))
        report(client, [OLD], in_use=OLD, storage=NodeKeys([key_id], {"s": key_id}))
        assert (await ask(node, "PUT", PATH, {"required": True})).status == 204
        assert (await ask(node, "GET", PATH))["required_since"]
        assert (await ask(node, "POST", f"{PATH}/retire", {"kind": "storage", "key_id": "cd" * 8})).status == 409
        assert (await ask(node, "POST", f"{PATH}/retire", {"kind": "storage", "key_id": key_id})).status == 204
        assert client.key_record().policy.refused == ["", "cd" * 8]
        report(client, None, in_use=OLD)
        assert (await ask(node, "PUT", PATH, {"required": False})).status == 204
        assert (await ask(node, "GET", PATH))["required_since"] is None


async def test_wrong_seal_key_file_is_reported_for_push_targets_before_the_first_access_key(tmp_path):
    write_atomically(path := tmp_path / "seal.key", encode([OLD]))
    async with keyed_gateway(seal_key=path) as node:
        await ask(node, "PUT", "/v1/queues/q", {})
        sealed = seal_endpoint(SealFile(path), "q", Endpoint("https://example.com/", "whsec"))
        node.client._apply(PutPushTarget("q", PushSettings(sealed), 0))
        for keys in ([OLD], [NEW], [NEW, OLD]):
            write_atomically(path, encode(keys))
            codes = [each["code"] for each in (await ask(node, "GET", "/v1/problems"))["problems"]]
            assert ("seal-keys-differ" in codes) == (OLD not in keys)
