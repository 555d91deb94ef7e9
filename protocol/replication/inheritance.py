"""Keeps an inherited part from counting as durable before its holders have acknowledged its record.

A holder that has the content but not this record would delete the content with the last record that it knows. An
inherited part has no WAL entry, so two events could make this node forget that it waits for an acknowledgement:

- A restart. One index of the epoch therefore stays in the WAL, and restoring it enqueues the inherited parts again.
- The loss of all holders. The part then leaves the backlog, but is enqueued again if a holder returns.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from protocol.composites import EPOCH_RECORDS_MAX, INHERITED_MARK, is_index, position_of
from protocol.names import PART_KIND, called, is_composite
from protocol.replication.pending import PendingReplication, ReplicationBacklog
from protocol.replication.retention import Retention
from protocol.values import Record

CHECKS_PER_TICK = 256  # parts without a holder; each check reads the manifest


class Inheritance:
    """Tracks the inherited parts of this node's epochs until they are durable."""

    def __init__(
        self, backlog: ReplicationBacklog, retention: Retention, enqueue: Callable[[Record, bool], None]
    ) -> None:
        self.ctx = backlog.ctx
        self.backlog = backlog
        self.retention = retention
        self.enqueue = enqueue
        self._resumed: set[str] = set()  # the epochs that the WAL had at startup
        self._kept_indexes: dict[str, Record] = {}  # by epoch: a durable index that is still in the WAL

    # --- restarts ---

    def releasable(self, durable: list[Record]) -> list[Record]:
        """Return the records that may leave the WAL. The last index of an epoch waits for its inherited parts."""
        released = []
        for record in durable:
            if not is_index(record.name) or _epoch_of(record) not in self.backlog.inherited:
                released.append(record)
                continue
            previous = self._kept_indexes.get(_epoch_of(record))
            self._kept_indexes[_epoch_of(record)] = record
            if previous is not None and previous.key != record.key:
                released.append(previous)
        for epoch in [epoch for epoch in self._kept_indexes if epoch not in self.backlog.inherited]:
            released.append(self._kept_indexes.pop(epoch))
        return released

    def resume(self, logged: Record) -> None:
        """Enqueue the inherited parts of the epoch of a record that was found in the WAL at startup."""
        if not is_composite(logged.name) or _epoch_of(logged) in self._resumed:
            return
        self._resumed.add(_epoch_of(logged))
        prefix = f"{PART_KIND}/{called(logged.name)}/{_epoch_of(logged)}"
        for part in self.ctx.catalog.below(prefix, EPOCH_RECORDS_MAX):
            if part.origin == self.ctx.node and INHERITED_MARK in part.meta and not self.retention.beyond(part):
                self.enqueue(part, True)

    # --- lost holders ---

    def tick(self) -> None:
        """Suspend the parts that have no holder left, so that they block no flush. Resume those that have one again."""
        suspended = self.backlog.suspended
        for key in list(islice(suspended, CHECKS_PER_TICK)):
            part = suspended.pop(key)
            if self._is_lost(part):
                suspended[key] = part  # last in the order of the checks
            elif self.ctx.knows_record(part):
                self.enqueue(part, True)
        for epoch in list(self.backlog.inherited):
            for key in self.backlog.inherited.get(epoch):
                pending = self.backlog.open[key]
                if not self._has_holder_around(pending) and self._is_lost(pending.record):
                    self.backlog.drop(key)
                    suspended[key] = pending.record

    def _has_holder_around(self, pending: PendingReplication) -> bool:
        """Whether a known holder is up or only briefly down. This is the usual case, and reads no manifest row."""
        holders = [*pending.stated, *(receipt.node for receipt in pending.receipts.values())]
        return any(self.backlog.members.is_around(node) for node in holders)

    def _is_lost(self, part: Record) -> bool:
        """Whether a part is on no node that can be expected back, and in no backup."""
        return not (self.backlog.may_return(part.digest) or self.backlog.is_backed_up(part))


def _epoch_of(record: Record) -> str:
    return position_of(record.name).epoch
