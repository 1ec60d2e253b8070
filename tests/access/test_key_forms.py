"""The ids and secrets of stored and temporary keys."""

import re

from tests.access.fakes import NOW_S, SECRET, SHOP
from trimaran.api.access.new_keys import has_form_of_id, new_id, new_secret
from trimaran.api.access.rights import AccessKey, Grant
from trimaran.api.access.temporary_keys import derive, holder_of, recompute, stored_id

STORED = AccessKey(SHOP, SECRET, ())
ACCOUNT = "system:serviceaccount:"
HOLDER = holder_of("k8s", "subject", "ann")


def test_new_keys_are_random_and_well_formed():
    assert re.fullmatch("TRI[A-Z2-7]{17}:[A-Za-z0-9]{40}", f"{new_id()}:{new_secret()}")
    assert len({new_id(), new_id(), new_secret(), new_secret()}) == 4
    assert [*filter(has_form_of_id, [SHOP, SHOP + "A", "A" * 20, SHOP[:-1] + "É", SHOP[:-1] + ":"])] == [SHOP]


def test_temporary_key_is_the_same_in_every_release():
    key = derive(STORED, holder_of("k8s", "subject", f"{ACCOUNT}a"), NOW_S)
    assert key.presented_id == "TRSSHOPSHOPSHOPSHOP1ABSVH4IAL7XD4VP2XX6HO2ZYOM5ACYI"
    assert key.secret == "eolmr7yjsr3nqecwlyv2niisy3e77sidq73dk3rb"


def test_temporary_key_is_recomputed_from_an_id_of_any_length():
    for name in (*("a" * length for length in range(60)), ACCOUNT * 2, "é" * 40):
        key = derive(STORED, holder_of("k8s", "subject", name), NOW_S)
        assert (stored_id(key.presented_id), recompute(STORED, key.presented_id)) == (SHOP, key)
    assert recompute(STORED, key.presented_id + "!") is None


def test_temporary_id_differs_from_a_stored_one_by_prefix_and_length():
    others = ["TRS".ljust(32, "A"), "TRS".ljust(129, "A"), "TRI".ljust(50, "A")]
    assert [*map(stored_id, others)] == others


def test_temporary_key_holder_has_a_printable_name_that_fits_the_id():
    names = [holder_of("k8s", "subject", name).name for name in ("a\n\x01", "a" * 50, "a" * 50 + "z")]
    assert names == ["k8s:a??", "k8s:" + "a" * 50, f"k8s:{'a' * 19}~{HOLDER.digest.hex()[:6]}~{'a' * 22}z"]


def test_temporary_key_alone_has_a_holder_and_expires(clock):
    grants = Grant(None), Grant(STORED), Grant(derive(STORED, HOLDER, NOW_S + 1))
    assert STORED.presented_id == SHOP
    assert [(each.owner, each.principal, each.holder_name, each.has_expired()) for each in grants] == [
        ("", "", "", False),
        (SHOP, SHOP, "", False),
        (SHOP, f"{SHOP}/{HOLDER.digest.hex()}", "k8s:ann", False),
    ]
    clock.advance(1)
    assert [each.has_expired() for each in grants] == [False, False, True]
