"""The replicas of data shards that a node runs, according to its layout file."""

import asyncio
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from trimaran.cluster.raft.membership import Membership
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.replica.shards.layout import FILE, Layout, directory_of, read_layout, socket_name, stored_replicas
from trimaran.cluster.replica.shards.outdated_layout import predates_founding, reason_to_keep
from trimaran.cluster.replica.side_files import has_never_had_members, read_members, write_no_members
from trimaran.cluster.replica_config import ReplicaConfig
from trimaran.cluster.runtime.process import worker
from trimaran.cluster.runtime.supervisor import Child
from trimaran.node.set_aside import may_have_lost_writes, set_aside
from trimaran.storage.base.disk import CRASH_MARKER, STORE
from trimaran.storage.base.paths import exists
from trimaran.storage.base.store_key import store_folder

_log = structlog.get_logger()


def replica_child(config: ReplicaConfig) -> Child:
    """Return the process of a replica, which is named after its directory."""
    directory = Path(config.directory)
    argv = worker("trimaran.cluster.replica_process.main", msgspec.json.encode(config).decode())
    return Child(directory.name, argv, crash_marker=directory / CRASH_MARKER)


class DataReplicas:
    """Implements `OptionalChildren` (`cluster.runtime.supervisor`)."""

    def __init__(self, data: Path, directory_shard: ReplicaConfig) -> None:
        """`directory_shard` is the configuration of this node's replica of shard 0."""
        self._data = data
        self._template = directory_shard
        self._file_id: tuple[int, int] | None = None
        self._wanted: list[Child] = []
        self._retired: list[str] = []
        self._layout = Layout()
        self._successors: dict[int, set[str]] = {}
        """For each shard that is moving away from this node, the replica that the move adds."""

    def wanted(self) -> list[Child]:
        """Return a process for each replica that the layout places on this node."""
        try:
            found = (self._data / FILE).stat()
        except OSError:
            return self._wanted
        if (found.st_ino, found.st_mtime_ns) != self._file_id:
            layout = read_layout(self._data)
            node = self._template.node
            # A node that is catching up may have the map before the membership that added it.
            if node in layout.nodes:
                self._file_id = (found.st_ino, found.st_mtime_ns)
                self._layout = layout
                if (change := layout.shard_map.change) is not None and change.task.leaving == node:
                    self._successors[change.task.shard] = set(change.added)
                self._create_directories()
                self._wanted = [self._child(name) for name in layout.replicas_on(node) if self._may_start(name)]
                self._retired = [name for name in stored_replicas(self._data, node) if layout.is_retired(name)]
        return self._wanted

    def _create_directories(self) -> None:
        for name in self._layout.replicas_on(self._template.node):
            # If the disk has failed, the replica reports that itself.
            with suppress(OSError):
                if not exists(directory := directory_of(self._data, name)):
                    write_no_members(directory)

    def _recorded(self, name: str) -> Membership | None:
        """Return the membership that a replica has recorded. Raises `OSError`."""
        return read_members(directory_of(self._data, name))

    def _may_start(self, name: str) -> bool:
        # If the disk has failed, the replica reports that itself.
        with suppress(OSError):
            if predates_founding(self._layout, name, self._recorded(name)):
                _log.warning(f"{FILE} is older than a replica, which waits until shard 0 has caught up", replica=name)
                return False
        return True

    def _reason_to_keep(self, name: str) -> str | None:
        directory = directory_of(self._data, name)
        try:
            recorded = self._recorded(name)
            if recorded is None and exists(store_folder(directory)) and not has_never_had_members(directory):
                return "its members.json is missing or damaged"
            return reason_to_keep(self._layout, name, recorded)
        except OSError as error:
            return f"its membership cannot be read: {error.strerror}"

    def _child(self, name: str) -> Child:
        directory = directory_of(self._data, name)
        config = msgspec.structs.replace(
            self._template,
            shard=shard_of(name),
            replica=name,
            directory=str(directory),
            socket=str(Path(self._template.socket).with_name(socket_name(name))),
        )
        return replica_child(config)

    async def clean_up(self, running: Collection[str]) -> None:
        """Delete the directories of retired replicas whose processes have stopped, unless one may be a last copy."""
        for name in list(self._retired):
            directory = directory_of(self._data, name)
            if directory.name not in running:
                self._retired.remove(name)
                await self._delete(name, directory)

    async def _delete(self, name: str, directory: Path) -> None:
        if (cause := self._reason_to_keep(name)) is not None:
            _log.error(
                "keeping a replica that the shard map does not list: it may hold messages that no other replica has",
                directory=str(directory),
                cause=cause,
                remedy="check that all queues are served and complete, and only then move the directory away",
            )
            return
        is_replaced = not self._successors.pop(shard_of(name), set()).isdisjoint(self._layout.shard_map.replicas)
        try:
            if may_have_lost_writes(self._layout, name, self._recorded(name), is_replaced=is_replaced):
                kept_as = await asyncio.to_thread(set_aside, directory)
                _log.warning("keeping a dropped replica that may have lost writes", directory=str(kept_as))
            else:
                _log.info("deleting a retired replica", replica=name, directory=str(directory))
                # Delete the store first, because an interruption must not leave a store without its membership.
                for path in (directory / STORE, directory):
                    await asyncio.to_thread(shutil.rmtree, path, ignore_errors=True)
        except OSError as error:
            _log.error("cannot set a dropped replica aside", directory=str(directory), cause=error.strerror)
        (self._data / "shard-0" / socket_name(name)).unlink(missing_ok=True)
