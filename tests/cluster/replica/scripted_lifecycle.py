"""A real `Lifecycle` around a scripted store, replica and repairs."""

from types import SimpleNamespace

from tests.cluster.replica.fakes import ABC, Fake, Mail, follower
from trimaran.cluster.replica import lifecycle, repairs
from trimaran.cluster.replica.entry_repair import EntryRepairer
from trimaran.cluster.replica.health import Health
from trimaran.cluster.replica.lifecycle import Lifecycle, TickResult
from trimaran.cluster.replica.replica import Replica
from trimaran.cluster.replica.requests import Requests
from trimaran.cluster.replica.resync import StateResync
from trimaran.cluster.replica.scrub import Scrub
from trimaran.cluster.replica.side_files import read_damage_record, write_damage_record
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.store_repair import StoreRepair


class Node:
    """`moves` lists what was done to the store's files, and `repairs` the repairs that were started."""

    def __init__(self, directory, monkeypatch):
        self.directory, self.now_s, self.mail, self.engine = directory, 100, Mail(), {}
        self.moves, self.repairs, self.replicas, self.open_errors, self.build_errors = [], [], [], [], []
        self.store = Fake(DiskStore, damage=None, loss="", has_lost_data=False, is_stateless=False, is_stopped=False)
        vars(self.store).update(checkpoint_index=5, committed_index=7, last_index=9, compaction_failure="")
        self.store.repair = Fake(StoreRepair, is_salvageable_alone=True)
        monkeypatch.setattr(
            lifecycle, "quarantine_store", lambda _, keeps_log=False: self._move("state" if keeps_log else "all")
        )
        monkeypatch.setattr(lifecycle, "remove_damaged_store", lambda _: self._move("deleted"))
        for kind in EntryRepairer, StateResync:
            monkeypatch.setattr(repairs, kind.__name__, self._scripted(kind))

    def _scripted(self, kind):
        started = self.repairs

        class Repair(Fake):
            def __init__(self, *arguments, **_):
                super().__init__(
                    kind, arguments=arguments, has_failed=False, next_s=50, entries={4, 6}, missing_entries=()
                )
                started.append(self)

        return Repair

    def _move(self, what):
        assert self.life.store is None
        self.moves.append(what)
        self.store.checkpoint_index, self.store.last_index = 0, 1

    def _open(self):
        if self.open_errors:
            raise self.open_errors.pop()
        return self.store

    def _build(self, membership, store, counters, damage):
        if self.build_errors:
            raise self.build_errors.pop()
        replica = Fake(Replica, engine=follower(membership, **self.engine), connected_peers={"b"})
        vars(replica).update(is_reset_approved=False, next_wakeup=200, short_tick=150, response_tick=True)
        health = Fake(Health, calls=replica.calls, cause=damage, space_reset_poll=None, may_resync=False)
        replica.parts = SimpleNamespace(health=health, scrub=Fake(Scrub, damage=None))
        replica.requests = Fake(Requests)
        self.replicas.append(replica)
        return replica

    def start(self, record=None, members=ABC, name="a", **store):
        vars(self.store).update(store)
        if record:
            write_damage_record(self.directory, record)
        hooks = {"open_store": self._open, "create_replica": self._build, "monotonic": lambda: self.now_s}
        self.life = Lifecycle(name, members, self.directory, post=self.mail, **hooks)
        return self.life

    def tick(self, error=None):
        if error:
            self.life.report_damage(error)
        before, result = self.life.replica, self.life.tick()
        assert (self.life.replica is before) == (result is TickResult.NONE)
        return result

    @property
    def state(self):
        return self.life.replica.__class__, read_damage_record(self.directory)

    @property
    def is_marked_lost(self):
        return [call[0] for call in self.store.calls[-3:]] == ["begin", "set_meta", "commit"]
