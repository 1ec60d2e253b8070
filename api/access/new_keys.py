"""Random ids and secrets for new access keys."""

from __future__ import annotations

import secrets
import string

ID_PREFIX, ID_CHARACTERS = "TRI", 20
SECRET_CHARACTERS = 40
"""Letters and digits: 238 bits, and nothing that needs quoting in a shell or a URL."""


def new_id() -> str:
    """Generate the id of an access key."""
    return ID_PREFIX + _random(string.ascii_uppercase + "234567", ID_CHARACTERS - len(ID_PREFIX))


def new_secret() -> str:
    """Generate the secret of an access key."""
    return _random(string.ascii_letters + string.digits, SECRET_CHARACTERS)


def _random(characters: str, count: int) -> str:
    return "".join(secrets.choice(characters) for _ in range(count))
