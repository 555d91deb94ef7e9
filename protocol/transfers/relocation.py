"""Keeps other nodes' files of per-node kinds at the paths that the setting `replicas` gives them.

A replica moves by being published again. Its former file is deleted only after the new one is verified and committed.
In a fleet that does not use the setting, this module does nothing.
"""

from collections.abc import Iterable

from protocol.fleet import MIB
from protocol.names import PEERS_FOLDER, called, is_composite, is_folder
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.transfers.inbound import Inbound
from protocol.transfers.publication import PUBLISH_COUNT
from protocol.values import Batch, Place, Record

QUEUED_MAX = 50_000  # the next sweep finds the others
BATCH_BYTES = 256 * MIB  # a replica is on the disk twice while it moves, so only a few move at a time


class Relocation:
    """Moves replicas after a change of `replicas`, and rebuilds those that were changed in such a directory."""

    def __init__(self, inbound: Inbound) -> None:
        self.ctx = inbound.ctx
        self.inbound = inbound
        self.policy = inbound.policy
        self.publications = inbound.publications
        self._folders = set(self.ctx.fleet.replica_folders)  # with the former ones
        self._queued: dict[Record, None] = {}
        self._moving: list[Record] = []

    def add_folders(self, folders: Iterable[str]) -> None:
        """Note `replicas` directories that may have files."""
        self._folders.update(folders)

    def on_swept(self, record: Record) -> bool:
        """Queue a version that is stored here, but not at its path. Returns whether it is such a version."""
        is_misplaced = (
            bool(self.ctx.places(record.digest)) and not self.is_only_at_path(record) and self._is_misplaced(record)
        )
        if is_misplaced and len(self._queued) < QUEUED_MAX:
            self._queued[record] = None
        return is_misplaced

    def is_only_at_path(self, record: Record) -> bool:
        """Whether a version's one file is in its kind's `replicas` directory: a quick test for the usual case."""
        kind = self.ctx.kind(record.name)
        if kind is None or not kind.replicas or record.conflict_of:
            return False
        below = record.name.partition("/")[2]
        return [place.path for place in self.ctx.places(record.digest)] == [f"{kind.replicas}/{below}"]

    def on_withdrawn(self, place: Place) -> None:
        """Rebuild a changed replica as soon as its retraction is committed, without waiting for a sweep."""

        def rebuild() -> None:
            for record in self.ctx.catalog.sharers(place.digest):
                self.inbound.consider(record, waited=True)

        if self.ctx.fleet.in_replicas_folder(place.path):
            self.ctx.commit(Batch(), rebuild)

    def tick(self) -> None:
        """Publish the next batch once the previous one has ended."""
        if not self._queued or any(map(self.ctx.is_naming, self._moving)):
            return
        self._moving = []
        size_bytes = 0
        while self._queued and size_bytes < BATCH_BYTES and len(self._moving) < PUBLISH_COUNT:
            record, _ = self._queued.popitem()
            if not self.policy.drops(record) and self._is_misplaced(record):
                self._moving.append(record)
                size_bytes += record.size
        if self._moving:
            self.publications.publish(self._moving)

    def replaced_by(self, record: Record, published: Place) -> list[Place]:
        """Return the files that a version does not need now that it has been published."""
        if not self._applies_to(record):
            return []
        replaced = self._former_places(record)
        may_need_private = published.private or self.ctx.host.nfs_group or self.policy.backlog.of(record.digest)
        if not may_need_private and len(self.ctx.catalog.sharers(record.digest)) == 1:
            replaced += [place for place in self.ctx.places(record.digest) if place.private]
        return [place for place in replaced if place.path != published.path]  # the setting may have changed meanwhile

    def _applies_to(self, record: Record) -> bool:
        if not self._folders or is_composite(record.name) or self.policy.is_own(record):
            return False
        if IN_ROOT_MARK in record.meta and self.policy.was_written_here(record):
            return False  # a root peer's original is no replica, and a user may have just removed it
        kind = self.ctx.kind(record.name)
        return kind is not None and kind.namespace == "node" and not self.policy.refusal(record)

    def _is_misplaced(self, record: Record) -> bool:
        if not self._applies_to(record) or self.ctx.is_naming(record) or not self.ctx.states(record.digest):
            return False
        if self._former_places(record):
            return True
        places = tuple(self.ctx.places(record.digest))
        return bool(places) and self.publications.lacks_name(record, places)

    def _former_places(self, record: Record) -> list[Place]:
        """Return a version's replicas at the paths that other values of the setting gave it."""
        kind, _, below = called(record.name).partition("/")
        below += "/" * is_folder(record.name)
        folders = [f"{PEERS_FOLDER}/", f"{PEERS_FOLDER}/{kind}/", *sorted(self._folders)]
        current = self._paths_of_name(record)
        places = (self.ctx.place(folder + below) for folder in folders if folder + below not in current)
        replicas = (place for place in places if place and place.published and place.digest == record.digest)
        return [place for place in replicas if not self._has_other_name(place)]

    def _paths_of_name(self, record: Record) -> list[str]:
        reader = self.policy.reader_of(record)
        return self.ctx.fleet.possible_paths(record.name, record.origin, reader, self.policy.plain_path(record))

    def _has_other_name(self, place: Place) -> bool:
        """Whether a file is also the replica of another artifact, because names of two kinds can share a path."""
        storable = (each for each in self.ctx.catalog.sharers(place.digest) if not self.policy.refusal(each))
        return any(place.path in self.policy.paths(each) for each in storable)
