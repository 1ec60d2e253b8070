"""The classification of addresses, URLs and headers. Nothing here opens a connection."""

from ipaddress import IPv4Address, IPv6Address, ip_address

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from trimaran.api.push.allow_list import AllowList, Refusal
from trimaran.api.push.endpoints import Endpoint, check_headers, parse_url
from trimaran.api.push.sender import Destination
from trimaran.node.config import ConfigError
from trimaran.node.config_loading import load

PUBLIC = "1.1.1.1 172.32.0.0 100.128.0.0 223.255.255.255 2600::1 ::ffff:1.1.1.1 64:ff9b::101:101"
PRIVATE = """127.0.0.1 127.255.255.254 10.0.0.0 172.16.0.1 172.31.255.255 192.168.1.1 100.64.0.1 198.18.0.1 192.0.0.8
192.0.2.1 240.0.0.1 ::1 fc00::1 fec0::1 2001::1 2001:db8::1 64:ff9b:1::a00:1 100::1 4000::1"""
NEVER = """0.0.0.0 0.1.2.3 169.254.169.254 169.254.170.2 100.100.100.200 168.63.129.16 224.0.0.1 239.1.1.1
255.255.255.255 :: fe80::1 fe80::1%2 ff0e::1 fd00:ec2::254"""


def check(allowed, address, is_https=True):
    return AllowList.parse(allowed).check(ip_address(address), is_https=is_https)


@pytest.mark.parametrize("address", PUBLIC.split())
def test_public_address_needs_public_and_https(address):
    found = check("public", address), check("public", address, False), check("loopback", address), check("", address)
    assert found == (None, Refusal.NEEDS_HTTPS, Refusal.NOT_LISTED, Refusal.OFF)


@pytest.mark.parametrize("address", PRIVATE.split())
def test_private_address_needs_a_listed_range(address):
    assert (check("public", address), check(address, address, False)) == (Refusal.NOT_LISTED, None)


@pytest.mark.parametrize("address", NEVER.split())
def test_no_allow_list_covers_link_local_metadata_or_multicast(address):
    assert check("public,0.0.0.0/0,::/0", address) is Refusal.NEVER


@given(st.ip_addresses(v=4).filter(lambda each: each != IPv4Address(1)), st.sampled_from(["public", "10.0.0.0/8,::/0"]))
def test_embedded_ipv4_address_is_judged_as_ipv4(address, allowed):
    forms = [f"{prefix}{address}" for prefix in ("::", "::ffff:", "::ffff:0:", "64:ff9b::")]
    forms.append(IPv6Address(b"\x20\x02" + address.packed + bytes(10)))
    assert {check(allowed, each) for each in forms} == {check(allowed, address)}


def test_every_refusal_names_the_setting():
    assert all("--push-allow" in each.value for each in Refusal)


def test_push_allow_is_off_by_default_and_has_one_spelling(tmp_path):
    (file := tmp_path / "node.toml").write_text('push_allow = ["10.2.0.0/16", "public"]')
    assert load({}).push_allow == ""
    assert (
        load({}, file=file).push_allow
        == load({"push_allow": " Public, 10.2.0.0/16,"}).push_allow
        == "public,10.2.0.0/16"
    )


@pytest.mark.parametrize("text", ["app.example", "10.2.0.1/16", "10.0.0.0/33", "*", "true"])
def test_invalid_push_allow_names_the_entry(text):
    with pytest.raises(ConfigError) as error:
        load({"push_allow": f"public,{text}"})
    assert f"--push-allow: '{text}' is not public, loopback" in str(error.value)


@pytest.mark.parametrize(
    "url",
    [
        *(
            "",
            "app.example/x",
            "ftp://a/",
            "http://",
            "http:///x",
            "http://a:0",
            "http://127.1",
            "http://2130706433",
            "http://a:65536",
            "http://a:x",
            "http://a..b",
        ),
        *(
            "http://a/ b",
            "http://a/\r\nX: y",
            "http://a\\@b/",
            "http://[::1",
            "http://[fe80::1%25lo]/",
            "http://a/" + "x" * 2040,
        ),
    ],
)
def test_invalid_url_is_rejected(url):
    with pytest.raises(ValueError, match=r"^it "):
        parse_url(url)


@pytest.mark.slow
@given(st.text("ab1:/@[]%?#.-äß℀", max_size=14))
@example("[]@")
def test_accepted_url_can_be_used_and_shown(rest):
    """An exception for a stored URL would end the pusher for all targets."""
    try:
        url = parse_url(f"http://{rest}")
    except ValueError:
        return
    endpoint = Endpoint(f"http://{rest}", "")
    assert Destination(endpoint).url.raw_host == url.raw_host
    assert "@" not in endpoint.origin
    assert not url.password or ":****@" in endpoint.masked_url


@pytest.mark.parametrize(
    "headers",
    [
        *(
            {name: "x"}
            for name in ("", "a b", "a:", "Host", "Content-Length", "Transfer-Encoding", "Webhook-Id", "Via")
        ),
        *({"a": text} for text in ("x\r\ny: z", "x\n", "\0", "é", "x" * 8192)),
        {"a": "", "A": ""},
        {f"h{number}": "" for number in range(33)},
    ],
)
def test_header_that_could_change_the_request_is_rejected(headers):
    with pytest.raises(ValueError, match=r"name|header|value"):
        check_headers(headers)


@pytest.mark.parametrize(
    ("credentials", "shown"),
    [("", ""), ("token@", "****@"), ("token:@", "****@"), (":a@", ":****@"), ("u:a@b:c@", "u:****@")],
)
def test_password_or_token_of_a_url_is_masked(credentials, shown):
    assert Endpoint(f"https://{credentials}a.example/x@y", "").masked_url == f"https://{shown}a.example/x@y"
