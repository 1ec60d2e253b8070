"""The site's OIDC issuer, which runs on the workstation."""

import ssl
import time
from contextlib import AsyncExitStack
from math import inf

from tests.chaos.network import HUB
from tests.identity.issuer import AUDIENCE, running_issuer
from tests.lifetime.machine import SITE
from trimaran.node.certificates import CA_CERT, NODE_CERT, NODE_KEY, create_ca, issue

ISSUER_NAME, KEY_LIFETIME_S, TOKEN_LIFETIME_S = "corp", 3, 3600
CERTIFICATES = SITE / "issuer"


class Issuer:
    """Call `start` first. `rotated_s` is the monotonic time of the last change of its signing key."""

    def __init__(self) -> None:
        self._stack, self.rotated_s = AsyncExitStack(), -inf

    async def start(self) -> None:
        create_ca(CERTIFICATES)
        (files,), tls = issue(CERTIFICATES, ["issuer"], [HUB]), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(files / NODE_CERT, files / NODE_KEY)
        self.server = await self._stack.enter_async_context(running_issuer(tls, HUB))

    async def close(self) -> None:
        await self._stack.aclose()

    @property
    def settings(self) -> dict[str, dict]:
        """The nodes' table `oidc`."""
        table = {"issuer": self.server.url, "audience": AUDIENCE, "ca": str(CERTIFICATES / CA_CERT)}
        return {ISSUER_NAME: table | {"lifetime_max_ms": KEY_LIFETIME_S * 1000}}

    def token(self, subject: str, wall_s: float) -> str:
        return self.server.token(subject, iat=int(wall_s), nbf=int(wall_s), exp=int(wall_s) + TOKEN_LIFETIME_S)

    def rotate(self, *, keeps_old_keys: bool) -> None:
        self.server.rotate()
        self.rotated_s = time.monotonic()
        if not keeps_old_keys:
            del self.server.keys[1:]
