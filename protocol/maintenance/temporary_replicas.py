"""Removes the replica of a temporary name that its writer has deleted (see temporary_names.py).

Retention leaves that file, because the final name has the same content. It may also be our only file of that content.
"""

from __future__ import annotations

from itertools import islice

from protocol.names import publishable
from protocol.transfers.publication import Publications
from protocol.values import RENAMED_MARK, Place, Record, State

WAITING_MAX = 10_000  # the next sweep finds the rest
CHECKS_PER_TICK = 200  # 20 ms of work


class TemporaryReplicas:
    """Moves each such file to the trash once another file on this node has its content."""

    def __init__(self, publications: Publications) -> None:
        self.ctx = publications.ctx
        self.policy = publications.policy
        self.publications = publications
        self._waiting: dict[Record, bool] = {}  # tombstones, and whether a copy of their content was attempted

    def on_record(self, record: Record) -> None:
        """Queue a tombstone that was just committed, or that a sweep has read."""
        is_renamed = record.state is State.DELETED and RENAMED_MARK in record.meta
        if is_renamed and len(self._waiting) < WAITING_MAX and self._replica_of(record):
            self._waiting.setdefault(record, False)

    def tick(self) -> None:
        for tombstone in list(islice(self._waiting, CHECKS_PER_TICK)):
            was_copied = self._waiting.pop(tombstone)
            place = self._replica_of(tombstone)
            if place is not None and self.ctx.current(tombstone.name) == tombstone:
                self._remove(tombstone, place, was_copied)

    def _replica_of(self, tombstone: Record) -> Place | None:
        ctx = self.ctx
        kind = ctx.kind(tombstone.name)
        if kind is None or not publishable(tombstone.name, tombstone.origin, kind.namespace == "node"):
            return None
        paths = ctx.fleet.possible_paths(tombstone.name, tombstone.origin, ctx.node, self.policy.plain_path(tombstone))
        return next((place for place in map(ctx.place, paths) if place is not None and place.published), None)

    def _remove(self, tombstone: Record, place: Place, was_copied: bool) -> None:
        sharers = self.ctx.catalog.sharers(place.digest)
        is_busy = self.ctx.coming(place.digest) or self.publications.is_moving(place.digest)
        if is_busy or any(sharer.name == tombstone.name or self.ctx.is_naming(sharer) for sharer in sharers):
            self._waiting[tombstone] = was_copied
            return
        kept = [sharer for sharer in sharers if not self.ctx.deleted(sharer)]
        paths = [path for sharer in kept for path in self.policy.paths(sharer)]
        if not kept or place.path in paths:
            return  # retention deletes it, or it is the replica of another kind's name
        may_be_spooled = any(map(self.ctx.accepted_here, kept))  # such a copy is deleted as a duplicate of this file
        others = self.ctx.places(place.digest)
        if any(other.path in paths or (other.private and not may_be_spooled) for other in others):
            self.publications.deletions.unlink_duplicate(tombstone, place, kept[0])
        elif not (was_copied or may_be_spooled):
            self.publications.publish(kept[:1])
            self._waiting[tombstone] = True
