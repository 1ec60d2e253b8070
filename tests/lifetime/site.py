"""The operator's site: the cluster's machines, a workstation, the wall clock, and the clients' credentials."""

import asyncio
import json
import random
import re
import ssl
import time
from collections.abc import Callable, Container, Iterable, Mapping
from pathlib import Path
from typing import Any

import aiohttp

from tests.chaos.network import HUB, Network
from tests.lifetime.clocks import Clocks
from tests.lifetime.issuer import Issuer
from tests.lifetime.machine import JUST_BOOTED_S, Computer, Machine, Size, prepare_sandbox
from tests.lifetime.manual import substitute
from tests.lifetime.violation import Violation, until_none
from tests.releases.checkout import Checkout

UNCONFIRMED_DAYS_MAX = 3
"""The longest downtime that the cluster counts without evidence that the wall clocks are right."""
REQUEST_TIMEOUT_S = 20.0


class Site:
    """`release` is the release under test. `report` prints a line of progress."""

    def __init__(
        self,
        logs: Path,
        rng: random.Random,
        release: Checkout,
        report: Callable[[str], None],
        *,
        https: bool,
        ca: bool,
        size: Size,
    ) -> None:
        self.logs, self.rng, self.release, self.report = logs, rng, release, report
        self.has_https, self.has_ca, self.size = https, ca, size
        self.is_large = size is not Size.SMALL
        prepare_sandbox()
        Network().build()
        self.workstation = Computer("workstation", logs, size)
        self.workstation.install(release, is_under_test=True)
        self.members: list[Machine] = []
        """The nodes that the clients use and that `peers` lists."""
        self.machines: list[Machine] = []
        self.key = ""
        self.ca = self.workstation.home / "client-ca.crt"
        self.issuer = Issuer()
        self.clocks = Clocks()
        self.set_wall_clocks()
        self.seal_key_number = 1
        """Rises when the seal key is replaced. Applications then give their push endpoints again."""
        self.is_upgraded = False
        """Whether the cluster runs the release under test, at its highest level."""
        self.are_disks_full = self.is_encrypted = False
        self._named = self._addressed = 0
        self._free_addresses: list[str] = []
        self._sessions: list[aiohttp.ClientSession] = []

    # --- machines -----------------------------------------------------------------------------------------------------

    def new_address(self) -> str:
        self._addressed += 1
        return f"{HUB.rpartition('.')[0]}.{10 + self._addressed}"

    def new_machine(self, address: str = "") -> Machine:
        """Return a machine with a new name. By default it often has the address of one that was destroyed."""
        self._named += 1
        if not address and self._free_addresses and self.rng.random() < 0.7:
            address = self._free_addresses.pop()
        machine = Machine(f"n{self._named}", address or self.new_address(), self.logs, self.size)
        machine.set_wall_clock(self.clocks.offset_s)
        machine.install(self.release, is_under_test=True)
        self.machines.append(machine)
        return machine

    def destroy(self, *machines: Machine) -> None:
        for machine in machines:
            if machine in self.members:
                self.members.remove(machine)
            self.machines.remove(machine)
            machine.destroy()

    @property
    def is_outdated(self) -> bool:
        """Whether a node runs a release before the last one. The traffic then uses only what every release has."""
        return any(machine.release.is_outdated for machine in self.members)

    def release_addresses(self, *machines: Machine) -> None:
        """Let new machines have the addresses of destroyed ones, which the cluster no longer lists as members."""
        self._free_addresses += [machine.address for machine in machines]

    def member(self, name: str) -> Machine:
        return next(machine for machine in self.members if machine.name == name)

    def shuffled(self) -> list[Machine]:
        return self.rng.sample(self.members, len(self.members))

    def update_peers(self) -> None:
        for machine in self.members:
            machine.configure(peers={member.name: member.raft for member in self.members})

    async def start(self, *machines: Machine) -> None:
        """Do `systemctl start trimaran`, which returns when the node listens."""
        for machine in machines:
            machine.start()
        await self._wait_for("/healthz", machines)

    async def stop(self, *machines: Machine) -> None:
        await asyncio.gather(*(machine.stop() for machine in machines))

    async def ready(self, *machines: Machine, query: str = "") -> None:
        await self._wait_for(f"/readyz{query}", machines)

    async def _wait_for(self, path: str, machines: Iterable[Machine]) -> None:
        for machine in machines:

            async def obstacle(machine: Machine = machine) -> object:
                response = await self.call(machine, "GET", path)
                return response[0] != 200 and response

            await until_none(obstacle, f"{path} of {machine.name} returns 200")

    # --- time ---------------------------------------------------------------------------------------------------------

    def set_wall_clocks(self, errors_s: Mapping[Machine, int] = {}) -> None:
        """Give all wall clocks the site's time, except for these errors."""
        self.clocks.were_wrong |= bool(errors_s)
        for computer in (self.workstation, *self.machines):
            computer.set_wall_clock(offset_s := self.clocks.offset_s + errors_s.get(computer, 0))
            self.clocks.shown_offsets_s.add(offset_s)

    @property
    def clocks_may_be_behind(self) -> bool:
        """Whether the nodes may have a reason to doubt their clocks, which then do not show a downtime's length."""
        return self.clocks.were_wrong or any(machine.has_time_service for machine in self.machines)

    def pass_days(self, days: int, *, is_confirmed: bool, may_be_uncounted: bool = False) -> None:
        """Advance all wall clocks, and boot the machines. No process may run, because monotonic clocks stay.

        `is_confirmed`: whether the clocks are synchronized, or the machines have been up for long, when nodes start.
        """
        assert not any(machine.node or machine.backup for machine in self.machines)
        may_be_uncounted |= self.clocks_may_be_behind
        is_counted = (is_confirmed or days <= UNCONFIRMED_DAYS_MAX) and not may_be_uncounted
        days = self.clocks.pass_days(days, is_counted=is_counted)
        self.set_wall_clocks()
        is_synchronized = self.rng.random() < 0.5
        for machine in self.machines:
            machine.boot(3600 if is_confirmed and not is_synchronized else JUST_BOOTED_S)
            machine.set_synchronized(is_confirmed and is_synchronized)
        self.report(f"  {days} days pass{'' if is_confirmed else ', and the clocks are not confirmed'}")

    # --- HTTP ---------------------------------------------------------------------------------------------------------

    def url(self, machine: Machine) -> str:
        return f"{'https' if self.has_https else 'http'}://{machine.http}"

    def use_key(self, key: str) -> None:
        """Give the clients and the operator another admin key."""
        self.key = key
        self._new_session()

    def trust(self, ca: Path) -> None:
        """Give the clients and the operator another CA file."""
        self.ca.write_bytes(ca.read_bytes())
        self._new_session()

    def _new_session(self) -> None:
        self._sessions.append(
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=self.ca)),
                headers={"Authorization": aiohttp.encode_basic_auth(*self.key.split(":"))} if self.key else {},
                timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S, sock_connect=2),
            )
        )

    @property
    def http(self) -> aiohttp.ClientSession:
        return self._sessions[-1]

    async def call(self, machine: Machine, method: str, path: str, document: Any = None) -> tuple[int, Any]:
        """Send one request, and return its status and JSON body. The status is 0 if there is no response."""
        try:
            async with self.http.request(method, self.url(machine) + path, json=document) as response:
                return response.status, json.loads(await response.read() or "null")
        except (aiohttp.ClientError, OSError) as error:
            return 0, repr(error)

    async def get(self, path: str) -> Any:
        """Return the first successful response of any member."""
        response = None

        async def obstacle() -> object:
            nonlocal response
            status, response = await self.call(random.choice(self.members), "GET", path)
            return status != 200 and (status, response)

        await until_none(obstacle, f"GET {path} succeeds")
        return response

    async def placement(self) -> dict[int, list[str]]:
        """Return the nodes of each data shard."""
        shards = (await self.get("/v1/shards?sample_ms=0"))["shards"]
        return {each["shard"]: [replica["node"] for replica in each["replicas"]] for each in shards if each["shard"]}

    async def close(self) -> None:
        for session in self._sessions:
            await session.close()
        await self.issuer.close()

    # --- commands -----------------------------------------------------------------------------------------------------

    async def run(
        self,
        script: str,
        replacements: dict[str, str] | None = None,
        *,
        on: Computer | None = None,
        typed: str = "y",
        codes: Container[int] = (0,),
    ) -> str:
        """Run a block of the manual, by default on the workstation, and return its output.

        `replacements` has the real names and addresses for the manual's examples. `codes` are the allowed exit codes.
        """
        computer, replacements = on or self.workstation, replacements or {}
        missing = [example for example in replacements if example not in script]
        assert not missing, f"the manual no longer has {missing} in {script}: update its procedure"
        urls = [self.url(machine) for machine in self.members]
        defaults = {f"https://10.0.0.{number}:7700": url for number, url in zip((1, 2, 3), urls * 3, strict=False)}
        script = substitute(script, defaults | ({} if self.has_https else {"https://": "http://"}) | replacements)
        variables = {"TRIMARAN_URL": ",".join(urls), "TRIMARAN_KEY": self.key, "TRIMARAN_CA": str(self.ca)}
        variables = {name: value for name, value in variables.items() if value and on is None and self.ca.exists()}
        output = ""
        for number, part in enumerate(re.split(r"^systemctl (.*) trimaran\n?", script, flags=re.MULTILINE)):
            if number % 2:
                steps = {"stop": [self.stop], "start": [self.start], "enable --now": [self.start]}
                for step in (steps | {"restart": [self.stop, self.start]})[part]:
                    await step(computer)
            elif re.search(r"^[^#\s]", part, re.MULTILINE):
                code, printed = await computer.shell(part, variables, typed)
                with (self.logs / "commands.txt").open("a") as transcript:
                    transcript.write(f"{time.strftime('%T')} {computer.name}$ {part.strip()}\n{printed}[{code}]\n")
                if code not in codes:
                    raise Violation(f"on {computer.name}, exit code {code} from: {part.strip()}\n{printed[-1500:]}")
                output += printed
        return output
