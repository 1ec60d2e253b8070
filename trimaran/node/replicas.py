"""The replicas of data shards that a node runs, according to its layout file."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Collection
from pathlib import Path

import msgspec
import structlog

from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.replica.layout import FILE, directory_of, read_layout, socket_name, stored_replicas
from trimaran.cluster.runtime.process import worker
from trimaran.cluster.runtime.supervisor import Child
from trimaran.cluster.shard_config import ShardConfig

_log = structlog.get_logger()


class DataReplicas:
    """Implements `OptionalChildren` (`cluster.runtime.supervisor`)."""

    def __init__(self, data: Path, directory_shard: ShardConfig) -> None:
        """`directory_shard` is the configuration of this node's replica of shard 0."""
        self._data, self._template = data, directory_shard
        self._file_id: tuple[int, int] | None = None
        self._wanted: list[Child] = []
        self._retired: list[str] = []

    def wanted(self) -> list[Child]:
        """Return a process for each replica that the layout places on this node."""
        try:
            found = (self._data / FILE).stat()
        except OSError:
            return self._wanted
        if (found.st_ino, found.st_mtime_ns) != self._file_id:
            layout, node = read_layout(self._data), self._template.node
            # A node that is catching up may have the map before the membership that added it.
            if node in layout.nodes:
                self._file_id = found.st_ino, found.st_mtime_ns
                self._wanted = [self._child(name) for name in layout.replicas_on(node)]
                self._retired = [name for name in stored_replicas(self._data, node) if layout.is_retired(name)]
        return self._wanted

    def _child(self, name: str) -> Child:
        directory = directory_of(self._data, name)
        config = msgspec.structs.replace(
            self._template,
            shard=shard_of(name),
            replica=name,
            directory=str(directory),
            socket=str(Path(self._template.socket).with_name(socket_name(name))),
        )
        return Child(directory.name, worker("trimaran.cluster.shard", msgspec.json.encode(config).decode()))

    async def clean_up(self, running: Collection[str]) -> None:
        """Delete the directories of retired replicas whose processes have stopped."""
        for name in list(self._retired):
            directory = directory_of(self._data, name)
            if directory.name not in running:
                self._retired.remove(name)
                _log.info("deleting a retired replica", replica=name, directory=str(directory))
                await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
                (self._data / "shard-0" / socket_name(name)).unlink(missing_ok=True)
