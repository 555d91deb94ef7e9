"""Simulates `node.context.group_commit`, with a possible crash between any two steps.

One group is written at a time: the WAL is synced, the manifest is committed, and the core gets `Durable`. Effects that
arrive meanwhile form the next group. A disk failure fails the whole group.
"""

from random import Random
from typing import Any, Protocol

from protocol.effects import Commit, Entry, Log
from protocol.events import Durable, DurableFailed, Event
from protocol.values import Batch, Record, RecordKey
from simulations.checks.oracle import Oracle
from simulations.engine.disks import LocalDisk
from simulations.engine.meters import Meter
from simulations.engine.rng import between
from simulations.engine.schedule import Act
from simulations.fakes.trash import SimTrash

GROUP_MAX = 2_000  # as in the agent
SYNC_MS = (1, 8)  # about 4 ms per sync


class Owner(Protocol):
    name: str
    commits_fail: bool
    trash: SimTrash
    meter: Meter

    def later(self, delay_ms: int, act: Act, *args: Any) -> None: ...

    def handle(self, event: Event) -> None: ...

    def crash_point(self, point: str) -> None: ...

    def count_hit(self, point: str) -> None: ...


class SimCommitter:
    """Writes a simulated node's WAL and manifest in group commits. Each restart creates a new one."""

    def __init__(self, owner: Owner, disk: LocalDisk, random: Random, oracle: Oracle) -> None:
        self.owner = owner
        self.disk = disk
        self.random = random
        self.oracle = oracle
        self.queue: list[Log | Commit] = []
        self.unsynced: list[Entry] = []
        self.unreported: list[Batch] = []  # committed to the manifest, but the core has not had their `Durable` yet
        self._busy = False

    def add(self, effect: Log | Commit) -> None:
        self.queue.append(effect)
        self._kick()

    def release(self, records: tuple[Record, ...]) -> None:
        for record in records:
            if record.key in self.disk.wal:
                self.disk.released[record.key] = None
        self._kick()

    def _kick(self) -> None:
        if not self._busy:
            self._busy = True
            self.owner.later(0, self._begin)

    def _begin(self) -> None:
        group, self.queue = self.queue[:GROUP_MAX], self.queue[GROUP_MAX:]
        self.unsynced = [effect.entry for effect in group if isinstance(effect, Log)]
        self.owner.later(between(self.random, *SYNC_MS), self._synced, group)

    def _synced(self, group: list[Log | Commit]) -> None:
        """Sync the group's new WAL entries, then remove the entries that are no longer needed."""
        self.owner.crash_point("crash_in_commit")
        if self.owner.commits_fail and group:
            self.unsynced = []
            self._failed(group, "no space left on device")
            return
        keys: list[RecordKey] = []
        for entry in self.unsynced:
            self.disk.wal[entry.record.key] = entry
            self.disk.released.pop(entry.record.key, None)
            keys.append(entry.record.key)
        self.unsynced = []
        self.disk.write_releases()
        self.owner.crash_point("crash_in_commit")
        self.owner.later(between(self.random, 0, 3), self._apply, group, keys)

    def _apply(self, group: list[Log | Commit], keys: list[RecordKey]) -> None:
        """Commit the group to the manifest. If that fails, discard the group's WAL entries."""
        self.owner.crash_point("crash_in_commit")
        if self.owner.commits_fail and group:
            for key in keys:
                self.disk.released[key] = None
            self._failed(group, "the manifest does not take writes")
            return
        batches = [effect.batch for effect in group if isinstance(effect, Commit)]
        self.owner.trash.committing(batches)
        self.disk.catalog.apply(batches)
        self.unreported = batches
        self.owner.meter.commits += 1
        for batch in batches:
            self.owner.meter.rows += len(batch.rows.records) + len(batch.rows.holdings)
            self.oracle.committed(self.owner.name, batch)
        self.owner.crash_point("crash_in_commit")
        self.owner.later(between(self.random, 0, 2), self._told, group)

    def _told(self, group: list[Log | Commit]) -> None:
        self.unreported = []
        for effect in group:
            if isinstance(effect, Log):
                self.oracle.logged(self.owner.name, effect.entry)
        if group:
            self.owner.handle(Durable(group[-1].seq))
        self._next()

    def _failed(self, group: list[Log | Commit], why: str) -> None:
        self.owner.count_hit("commit_failed")
        self.owner.handle(DurableFailed(group[0].seq, group[-1].seq, why))
        self._next()

    def _next(self) -> None:
        self._busy = False
        if self.queue or self.disk.released:
            self._kick()
