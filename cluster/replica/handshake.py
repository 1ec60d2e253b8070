"""The handshake: a replica's hello, its answer to the hellos of others, and the cluster that it comes to belong to.

`cluster.network.admission` has the rules, and `cluster.replica.identity` the argument. Here is what a replica remembers
for them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

import msgspec
import structlog

from trimaran.cluster.network.admission import LocalView, Refusal, refuse
from trimaran.cluster.network.peers import Peers
from trimaran.cluster.network.sockets import REDIAL_S
from trimaran.cluster.network.wire import HELLO_TIMEOUT_S, VERSION, Connection, Hello
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.replica.identity import founded
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import Absent, Patient

_log = structlog.get_logger()


class Reception:
    """Says hello for one replica, and judges the hellos of others.

    The replica and its connections are made later than this, and may be replaced. So they are asked for each time.
    """

    def __init__(
        self,
        node: str,
        shard: int,
        configured: Mapping[str, str],
        *,
        replica: Callable[[], Replica | Patient],
        peers: Callable[[], Peers],
    ) -> None:
        self._node, self._shard, self._configured = node, shard, configured
        self._replica, self._peers = replica, peers
        self._met: dict[str, Hello] = {}
        """The last hello of each replica, on the connection on which it sends."""
        self._refuted: dict[str, tuple[str, Refusal]] = {}
        """Replicas that contradict what is certain here: their data's number, and why they are refused."""
        self._strangers: dict[str, tuple[float, str]] = {}
        """Time and reason of the last refusal of each configured replica that is refused."""

    def _engine(self) -> Engine | Absent:
        return self._replica().engine

    def hello(self) -> Hello:
        """Return this replica's hello."""
        replica = self._replica()
        engine, report = replica.engine, replica.report()
        return Hello(
            VERSION,
            engine.membership.cluster,
            self._shard,
            "replica",
            self._node,
            engine.initialized,
            engine.is_blank,
            self._configured[self._node],
            engine.data_id,
            report.level,
            report.level_max,
            replica.migrated_index,
        )

    # --- others -------------------------------------------------------------------------------------------------------

    def refuse(self, connection: Connection, hello: Hello, *, is_own: bool = False) -> Refusal | None:
        """Return why whoever dialled is refused, or None. `is_own`: over the socket of this node's gateways."""
        if connection.certified not in (None, hello.name):
            return Refusal(f"the certificate of {connection.certified} does not speak for {hello.name}")
        if is_own and hello.role == "gateway":
            hello = msgspec.structs.replace(hello, cluster=self._engine().membership.cluster)
        if hello.role == "replica" and self._peers().has_other_data(hello):
            return Refusal(f"{hello.name} is connected already, with other data: two nodes cannot have one name")
        refusal = self._judge(hello)
        if refusal is None and hello.role == "replica":
            self._met[hello.name] = hello
        return refusal

    def welcome(self, hello: Hello) -> str:
        """Return why the replica that answers this one's call is refused, or an empty string."""
        refusal = self._judge(hello)
        return refusal.detail if refusal is not None else ""

    def greet_again(self, connection: Connection, hello: Hello) -> None:
        """Take the second hello of a replica, which was blank. Raises `ValueError` if it has another name now."""
        if connection.peer is None or (hello.name, hello.role) != (connection.peer.name, connection.peer.role):
            raise ValueError("it says that it is somebody else now")
        refusal = self.refuse(connection, hello)
        if refusal is not None:
            connection.refuse(refusal.detail)
        else:
            connection.introduce(hello)

    @property
    def trouble(self) -> str | None:
        """The reason why a configured replica that was reached lately is refused, or None."""
        since_s = time.monotonic() - 2 * REDIAL_S[1] - HELLO_TIMEOUT_S
        return next((why for at_s, why in self._strangers.values() if at_s > since_s), None)

    def _judge(self, hello: Hello) -> Refusal | None:
        data, refusal = self._refuted.get(hello.name, ("", None))
        if refusal is None or (hello.role == "replica" and hello.data != data):
            refusal = self._admit(hello)
        if hello.role == "replica" and hello.name in self._configured:
            self._strangers.pop(hello.name, None)
            if refusal is not None:
                self._strangers[hello.name] = time.monotonic(), refusal.detail
        return refusal

    def _admit(self, hello: Hello) -> Refusal | None:
        engine, report = self._engine(), self._replica().report()
        applied = engine.memberships.applied
        removed = applied.removed if applied is not None else ()
        configured = [self._met[name] for name in self._configured.keys() & self._met.keys()]
        here = LocalView(
            self._node,
            self._shard,
            engine.is_blank,
            engine.membership,
            removed,
            self._configured,
            report.leader is not None,
            {met.cluster for met in configured if not met.blank},
            report.level,
            report.level_max,
        )
        refusal = refuse(hello, here)
        if refusal is None:
            self._refuted.pop(hello.name, None)  # its disk was replaced
        return refusal

    def contradicted(self, node: str, words: str) -> None:
        """Part from `node`, which said what cannot be. Which of the two is wrong shows in who has a majority."""
        _log.error("a replica contradicts what is certain here, and is left", peer=node, cause=words)
        refusal = Refusal(
            f"{node} and {self._node} contradict each other ({words}), so one of them may have the data of an earlier "
            "life or of elsewhere: stop that one, and start it with its own data again, or with an empty data "
            "directory, which the others fill"
        )
        self._refuted[node] = self._met[node].data, refusal
        self._peers().refuse(node, refusal.detail)

    # --- the own cluster ----------------------------------------------------------------------------------------------

    def belong(self, node: str | None) -> str:
        """Join the cluster of `node`, or found one (None). Returns its identity. Only for a blank replica.

        Others are told before this is durable, but nothing that follows from it leaves before.
        """
        cluster = self._met[node].cluster if node is not None else self._found()
        _log.info("belongs to a cluster now", cluster=cluster, by=node or "founding")
        self._peers().announce(msgspec.structs.replace(self.hello(), cluster=cluster, blank=False))
        return cluster

    def _found(self) -> str:
        others = {name: data for name, data in self._peers().data().items() if name in self._configured}
        founders = (hello for hello in self._met.values() if others.get(hello.name) == hello.data)
        settled = [hello.cluster for hello in founders if not hello.blank]
        return settled[0] if settled else founded(others | {self._node: self._engine().data_id})
