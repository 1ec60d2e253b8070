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
from trimaran.cluster.replica.identity import new_cluster_id
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.reset import EngineStub, RepairStub

_log = structlog.get_logger()


class Handshake:
    """Says hello for one replica, and judges the hellos of others.

    The replica and its connections are made later than this, and may be replaced. So they are asked for each time.
    """

    def __init__(
        self,
        node: str,
        shard: int,
        configured: Mapping[str, str],
        *,
        replica: Callable[[], Replica | RepairStub],
        peers: Callable[[], Peers],
    ) -> None:
        self._node, self._shard, self._configured = node, shard, configured
        self._replica, self._peers = replica, peers
        self._hellos: dict[str, Hello] = {}
        """The last hello of each replica, on the connection on which it sends."""
        self._conflicts: dict[str, tuple[str, Refusal]] = {}
        """Replicas that contradict what is certain here: their data's number, and why they are refused."""
        self._rejections: dict[str, tuple[float, str]] = {}
        """Time and reason of the last refusal of each configured replica that is refused."""

    def _engine(self) -> Engine | EngineStub:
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

    def check_incoming(self, connection: Connection, hello: Hello, *, is_local: bool = False) -> Refusal | None:
        """Return why whoever dialled is refused, or None. `is_local`: over the socket of this node's gateways."""
        if connection.certified not in (None, hello.name):
            return Refusal(f"the certificate of {connection.certified} does not speak for {hello.name}")
        if is_local and hello.role == "gateway":
            hello = msgspec.structs.replace(hello, cluster=self._engine().membership.cluster)
        if hello.role == "replica" and self._peers().has_other_data(hello):
            return Refusal(f"{hello.name} is connected already, with other data: two nodes cannot have one name")
        refusal = self._check(hello)
        if refusal is None and hello.role == "replica":
            self._hellos[hello.name] = hello
        return refusal

    def check_outgoing(self, hello: Hello) -> str:
        """Return why the replica that answers this one's call is refused, or an empty string."""
        refusal = self._check(hello)
        return refusal.detail if refusal is not None else ""

    def on_second_hello(self, connection: Connection, hello: Hello) -> None:
        """Take the second hello of a replica, which was blank. Raises `ValueError` if it has another name now."""
        if connection.peer is None or (hello.name, hello.role) != (connection.peer.name, connection.peer.role):
            raise ValueError("it says that it is somebody else now")
        refusal = self.check_incoming(connection, hello)
        if refusal is not None:
            connection.refuse(refusal.detail)
        else:
            connection.introduce(hello)

    @property
    def rejection_reason(self) -> str | None:
        """The reason why a configured replica that was reached lately is refused, or None."""
        since_s = time.monotonic() - 2 * REDIAL_S[1] - HELLO_TIMEOUT_S
        return next((reason for at_s, reason in self._rejections.values() if at_s > since_s), None)

    def _check(self, hello: Hello) -> Refusal | None:
        data, refusal = self._conflicts.get(hello.name, ("", None))
        if refusal is None or (hello.role == "replica" and hello.data != data):
            refusal = self._apply_admission_rules(hello)
        if hello.role == "replica" and hello.name in self._configured:
            self._rejections.pop(hello.name, None)
            if refusal is not None:
                self._rejections[hello.name] = time.monotonic(), refusal.detail
        return refusal

    def _apply_admission_rules(self, hello: Hello) -> Refusal | None:
        engine, report = self._engine(), self._replica().report()
        applied = engine.memberships.applied
        removed = applied.removed if applied is not None else ()
        configured = [self._hellos[name] for name in self._configured.keys() & self._hellos.keys()]
        local = LocalView(
            self._node,
            self._shard,
            engine.is_blank,
            engine.membership,
            removed,
            self._configured,
            report.leader is not None,
            {peer.cluster for peer in configured if not peer.blank},
            report.level,
            report.level_max,
        )
        refusal = refuse(hello, local)
        if refusal is None:
            self._conflicts.pop(hello.name, None)  # its disk was replaced
        return refusal

    def on_conflict(self, node: str, cause: str) -> None:
        """Part from `node`, which said what cannot be. Which of the two is wrong shows in who has a majority."""
        _log.error("a replica contradicts what is certain here, and is left", peer=node, cause=cause)
        refusal = Refusal(
            f"{node} and {self._node} contradict each other ({cause}), so one of them may have the data of an earlier "
            "life or of elsewhere: stop that one, and start it with its own data again, or with an empty data "
            "directory, which the others fill"
        )
        self._conflicts[node] = self._hellos[node].data, refusal
        self._peers().refuse(node, refusal.detail)

    # --- the own cluster ----------------------------------------------------------------------------------------------

    def join_cluster(self, node: str | None) -> str:
        """Join the cluster of `node`, or found one (None). Returns its identity. Only for a blank replica.

        Others are told before this is durable, but nothing that follows from it leaves before.
        """
        cluster = self._hellos[node].cluster if node is not None else self._found_cluster()
        _log.info("belongs to a cluster now", cluster=cluster, by=node or "founding")
        self._peers().announce(msgspec.structs.replace(self.hello(), cluster=cluster, blank=False))
        return cluster

    def _found_cluster(self) -> str:
        others = {name: data for name, data in self._peers().data().items() if name in self._configured}
        founders = (hello for hello in self._hellos.values() if others.get(hello.name) == hello.data)
        existing = [hello.cluster for hello in founders if not hello.blank]
        return existing[0] if existing else new_cluster_id(others | {self._node: self._engine().data_id})
