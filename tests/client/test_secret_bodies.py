"""pydantic masks secrets in JSON, so sending a body that holds one raises."""

import pydantic
import pytest

from trimaran.client.codec import BodyCodec


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Vault(pydantic.BaseModel):
    keys: dict[str, list[pydantic.SecretBytes]]


class Pin(pydantic.BaseModel):
    digits: pydantic.Secret[int]


class Revealed(Login):
    hint: str

    @pydantic.field_serializer("password", when_used="json")
    def reveal(self, password):
        return password.get_secret_value()


@pytest.mark.parametrize(
    ("body", "place"),
    [
        (Login(password="sesame"), r"SecretStr at \.password"),
        ({"logins": [Login(password="sesame")]}, r"SecretStr at \.password"),
        (Vault(keys={"a": [b"sesame"]}), r"SecretBytes at \.keys\.a\[0\]"),
        (Pin(digits=1234), r"Secret at \.digits"),
    ],
)
def test_body_with_a_masked_secret_raises(body, place):
    with pytest.raises(TypeError, match=place) as raised:
        BodyCodec(None).message(body, {})
    assert "sesame" not in str(raised.value)


@pytest.mark.parametrize("body", [Revealed(password="sesame", hint="*" * 10), Login(password="")])
def test_body_with_an_unmasked_secret_arrives_intact(body):
    codec = BodyCodec(type(body))
    assert codec.decode(codec.message(body, {})["body"], {}) == body
