"""What an AWS signature covers, and how long it is valid. `tests.aws.test_sigv4` has AWS's own examples."""

import hashlib
import hmac
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest
from multidict import CIMultiDict

from tests.access.fakes import ADMIN, NOW_S, SECRET
from trimaran.api.access.sigv4 import ALGORITHM, HttpRequest, SignatureError, Verifier, read, verify

STAMP, SCOPE = "20231114T221320Z", "20231114/local/trimaran/aws4_request"
WEEK_S = 7 * 24 * 3600
VALID, WRONG = "is valid", "does not match the signature"


def signature(path, query, body=b"", secret=SECRET):
    canonical = f"GET\n{path}\n{query}\naccept:a b\nhost:localhost\n\naccept;host\n{hashlib.sha256(body).hexdigest()}"
    text, key = (
        f"{ALGORITHM}\n{STAMP}\n{SCOPE}\n{hashlib.sha256(canonical.encode()).hexdigest()}",
        f"AWS4{secret}".encode(),
    )
    for part in (*SCOPE.split("/"), text):
        key = hmac.digest(key, part.encode(), "sha256")
    return key.hex()


def signed(path="/", query="", key_id=ADMIN, **more):
    """Return the headers of a GET with this canonical path and query, signed at `NOW_S`."""
    claim = f"Credential={key_id}/{SCOPE}, SignedHeaders=accept;host, Signature={signature(path, query, **more)}"
    return {"Host": "localhost", "Accept": "a  b", "X-Amz-Date": STAMP, "Authorization": f"{ALGORITHM} {claim}"}


def request_of(headers, target="/"):
    return HttpRequest("GET", target, CIMultiDict(headers), b"")


def presigned(**changes):
    given = {"Algorithm": ALGORITHM, "Credential": f"{ADMIN}/{SCOPE}", "Date": STAMP, "SignedHeaders": "accept;host"}
    query = urlencode(sorted((f"X-Amz-{name}", value) for name, value in (given | changes).items()))
    return request_of({"Host": "localhost", "Accept": "a b"}, f"/?{query}&X-Amz-Signature={signature('/', query)}")


def verdict(request, age_s=0, service="trimaran", **options):
    try:
        verify(read(request), request, SECRET, service, datetime.fromtimestamp(NOW_S + age_s, UTC), **options)
    except SignatureError as error:
        return f"{error.name}: {error}"
    return VALID


@pytest.mark.parametrize(
    ("expires_s", "age_s", "text"),
    [
        (None, -900, VALID),
        (None, 900, VALID),
        (None, -901, "later than 20231114T221319Z"),
        (None, 901, "earlier than 20231114T221321Z"),
        (1, 1, VALID),
        (1, 2, "RequestExpiredException"),
        (WEEK_S, WEEK_S, VALID),
        (WEEK_S, -901, "not yet current"),
        *((expires_s, 0, "X-Amz-Expires must be") for expires_s in (0, WEEK_S + 1, "soon")),
    ],
)
def test_signature_is_valid_only_within_its_time(expires_s, age_s, text):
    assert text in verdict(request_of(signed()) if expires_s is None else presigned(Expires=expires_s), age_s)


def test_signature_covers_the_method_path_query_body_and_service():
    request = request_of(signed())
    for change in ({"method": "PUT"}, {"target": "/a"}, {"target": "/?a"}, {"body": b"a"}):
        assert WRONG in verdict(request._replace(**change)), change
    assert WRONG in verdict(request_of(signed() | {"Authorization": signed()["Authorization"][:-1]}))
    assert "correct service" in verdict(request, service="sqs")


@pytest.mark.parametrize(
    ("target", "path", "query", "is_native_too"),
    [
        ("/a%20b/?z=1+2&&a=%2F", "/a%2520b/", "a=%2F&z=1%202", True),
        ("http://localhost/a/b", "/a/b", "", True),
        ("/a/b/.././/c", "/a/c", "", False),
        ("/a/../", "/", "", False),
    ],
)
def test_signature_has_a_normalized_path_except_in_the_native_api(target, path, query, is_native_too):
    request = request_of(signed(path, query), target)
    assert (verdict(request), verdict(request, native=True) == VALID) == (VALID, is_native_too)


def test_signature_may_be_for_the_public_host_and_path():
    request = request_of(signed("/mq/a") | {"Host": "inner"}, "/a")
    host, path = {"other_hosts": ["other", "localhost"]}, {"other_paths": ["/mq/a"]}
    assert [verdict(request._replace(**each)) == VALID for each in (host, path, host | path)] == [False, False, True]


@pytest.mark.parametrize(
    "names", ["Idempotency-Key", "Trimaran-Delay", "Ce-Id", "Content-Type Ce-Specversion", "Ce-Specversion"]
)
def test_signature_of_a_native_request_must_cover_the_headers_with_a_meaning(names):
    request = request_of(signed() | dict.fromkeys(names.split(), "a"))
    assert verdict(request) == verdict(request_of(signed() | {"Content-Type": "a"}), native=True) == VALID
    assert f"'{names.split()[0].lower()}' must be" in verdict(request, native=True)


@pytest.mark.parametrize(
    ("malformed", "text"),
    [
        (request_of({}, f"/?X-Amz-Algorithm={ALGORITHM}"), "must include 'X-Amz-Credential'"),
        (request_of({}, "/?X-Amz-Signature=a"), "Unsupported"),
        (request_of({"Authorization": signed()["Authorization"]}), "'Date' header"),
        (request_of(signed() | {"X-Amz-Target": "a"}), "'x-amz-target' must be"),
        (request_of(signed() | {"Authorization": ALGORITHM}), "requires 'Credential'"),
        (request_of(signed() | {"Authorization": "Other"}), "Unsupported"),
        (presigned(SignedHeaders="accept"), "'host' must be"),
        *((presigned(Credential=f"{key_id}/{SCOPE}"), "exactly 5") for key_id in ("", "é", "a/b")),
        (presigned(Credential=f"a/{SCOPE}s"), "valid terminator"),
        (presigned(Date="20231115T000000Z"), "Date in Credential"),
    ],
)
def test_signature_that_is_malformed_is_explained(malformed, text):
    assert text in verdict(malformed)


def test_signature_of_a_later_request_reuses_the_claim_only_on_the_same_day():
    headers = signed()
    headers["Date"] = headers.pop("X-Amz-Date")
    first, now = request_of(headers), datetime.fromtimestamp(NOW_S, UTC)
    verifier = Verifier(read(first), first, SECRET, ["date", "authorization"], native=False)
    assert verifier.accepts(["Tue, 14 Nov 2023 22:13:20 GMT", signature("/", "")], b"", now)
    assert not verifier.accepts(["Tue, 14 Nov 2023 22:13:21 GMT", signature("/", "")], b"", now)
    with pytest.raises(SignatureError, match="Date in Credential"):
        verifier.accepts(["20231115T000000Z", signature("/", "")], b"", now)


def test_verifier_keeps_no_template_that_repeats_a_header():
    first = request_of(signed())
    claim = read(first)._replace(signed_headers=["accept", "Accept", "host"])
    with pytest.raises(ValueError, match="signed repeatedly"):
        Verifier(claim, first, SECRET, ["x-amz-date", "authorization"], native=False)
