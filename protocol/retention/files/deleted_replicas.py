"""Follows a user's clean-up of replicas: records each deletion, and ends it when the file is asked for again.

The role no longer wants a deleted replica. The node keeps the content privately, and counts as its holder, until
`eviction` has the other holders' confirmations. This module deletes no data.
"""

from collections.abc import Iterable
from functools import partial

from protocol.clock import SCANNED_MAX
from protocol.composites import Position, artifact_name, is_index, needed_numbers, position_of
from protocol.effects import CheckFiles
from protocol.events import FilesChecked
from protocol.names import BEFORE_CRASH
from protocol.replication.acceptance import Acceptance
from protocol.replication.causality import contains, is_shared
from protocol.replication.cleanups import NOTHING
from protocol.replication.path_rule import claims, records_at
from protocol.replication.user_files import was_rescued
from protocol.retention.versions.removals import standing_of
from protocol.streams.view import StreamView
from protocol.transfers.inbound import Inbound
from protocol.values import UNDELETED_MARK, Batch, Hlc, Place, Record, RecordKey, State


class DeletedReplicas:
    """Writes our store's clean-up records, and fetches what a clean-up no longer covers."""

    def __init__(self, streams: StreamView, inbound: Inbound, acceptance: Acceptance) -> None:
        self.ctx = streams.ctx
        self.streams = streams
        self.inbound = inbound
        self.acceptance = acceptance
        self.policy = inbound.policy
        self.cleanups = inbound.policy.cleanups
        self._unchecked: set[RecordKey] = set()  # new versions whose file was already listed, until `FilesChecked`

    def on_arrived(self, records: Iterable[Record]) -> None:
        """Check the listed files that new versions would reuse. Another host may have deleted or replaced them."""
        peers_writes = filter(self._is_peers_write, records)
        reused = [(record.key, place) for record in peers_writes for place in self._listed_files(record)]
        if reused:
            versions = tuple(dict.fromkeys(key for key, _ in reused))
            places = tuple(dict.fromkeys(place for _, place in reused))
            self._unchecked.update(versions)
            self.ctx.emit(CheckFiles(places, versions))

    def on_files_checked(self, event: FilesChecked) -> None:
        """Deliver the versions whose file was missing or replaced, once its withdrawal is committed."""
        self._unchecked.difference_update(event.versions)
        versions = filter(None, map(self.ctx.catalog.record, event.versions))
        spared = [each for each in versions if not (self.cleanups.covers(each) or self._listed_files(each))]
        for version in spared:
            self.ctx.commit(Batch(), partial(self._deliver, version.name))

    def note(self, name: str, hlc: Hlc) -> None:
        """Record that the user deleted the replica of a version or a snapshot."""
        if self.ctx.scope is None and hlc > self.cleanups.through(name):
            self._declare(name, hlc)

    def on_vacated(self, place: Place) -> None:
        """Record the deletion of a replica, or of any other file that would return as one.

        spore retracts a copy before it deletes one itself.
        """
        if not self.ctx.holds(place.digest):
            return
        records = records_at(self.ctx, place.path)
        extensions = [record for record in records if contains(record, place.digest)]
        versions = list(dict.fromkeys([*claims(self.ctx, place), *extensions]))
        if place.published and records and not versions:
            self._note_dropped_version(records[0])
        deleted = list(filter(self.ctx.deleted, versions))
        if deleted and self.ctx.host.nfs_group:  # a root peer may have removed it before its name was restored
            versions = deleted
        for record in versions:
            is_foreign = not self.ctx.is_our_writer(record.origin) or self.policy.lineages.is_from_predecessor(record)
            would_return = is_foreign and (self.policy.wants(record) or is_shared(self.ctx, record.name))
            is_restored = UNDELETED_MARK in record.meta  # it is published at once, and again when it is durable
            if (place.published or would_return or is_restored) and place.path in self.policy.paths(record):
                self.note(record.name, record.hlc - 1 if self._may_follow_deletion(record) else record.hlc)
            elif place.published and self._is_superseded(record):  # its rescued copy would block equal bytes later
                self.note(record.name, record.hlc)

    def _is_superseded(self, version: Record) -> bool:
        newest = self.ctx.live(version.name)
        return newest is not None and newest.digest != version.digest

    def _may_follow_deletion(self, version: Record) -> bool:
        """Whether a file may have been missing ever since a peer's write arrived."""
        is_unchecked = version.key in self._unchecked or self.ctx.catalog.record(version.key) is None
        return is_unchecked and self._is_peers_write(version)

    def _is_peers_write(self, version: Record) -> bool:
        return version.origin != self.ctx.node and version.hlc >= SCANNED_MAX

    def _listed_files(self, record: Record) -> list[Place]:
        paths = self.policy.paths(record) if self.ctx.holds(record.digest) else []
        return [place for place in map(self.ctx.place, paths) if place and place.digest == record.digest]

    def _note_dropped_version(self, newest: Record) -> None:
        """Record the deletion of a file without a version. Its rescued copy would block equal bytes at its path."""
        if newest.deleted_version is not None:
            deleted_hlc, _ = newest.deleted_version
            self.note(newest.name, deleted_hlc)
        elif newest.state is State.LIVE:
            oldest_hlc = min(version.hlc for version in (newest, *self.ctx.versions(newest.name)))
            self.note(newest.name, oldest_hlc - 1)

    def reconcile(self, record: Record) -> None:
        """Before an eviction, record a deletion that no event reported, or that the user has moved the file back."""
        if self.cleanups.covers(record):
            visible = [place.path for place in self.ctx.places(record.digest) if not place.private]
            cleanup = self.cleanups.record_of(artifact_name(record.name))
            is_ours = cleanup is not None and cleanup.origin == self.ctx.node  # otherwise our manifest may be behind
            if is_ours and visible and self.policy.wished_path(record) in visible:
                self._declare(record.name, NOTHING)
        elif self._is_unrecorded(record):
            self.note(record.name, record.hlc)

    def _is_unrecorded(self, record: Record) -> bool:
        """Whether a replica was deleted under an older release, or just before a crash."""
        places = self.ctx.places(record.digest)
        if not all(place.private for place in places) or self.cleanups.record_of(record.name):
            return False
        return bool(places) and was_rescued(self.policy.paths(record), places)

    def bring_back(self, records: Iterable[Record]) -> None:
        """End the clean-ups of the artifacts that a user has asked for."""
        for record in records:
            if self.cleanups.covers(record) or self._is_unrecorded(record):
                self._declare(artifact_name(record.name), NOTHING)

    def on_declared(self, name: str, declaration: Record) -> None:
        """End a clean-up because of a later pin or broadcast."""
        cleanup = self.cleanups.record_of(name)
        if ("pinned", 0) in declaration.meta or (cleanup is not None and cleanup.hlc > declaration.hlc):
            return
        self.bring_back(self._states(name))

    def on_record(self, record: Record) -> None:
        """Fetch the older parts of a new snapshot, or deliver an artifact whose clean-up has ended."""
        if name := self.cleanups.name_in(record):
            self.cleanups.exist = True
            if not self.cleanups.through(name):
                self._deliver(name)
            elif self.cleanups.must_repeat(name):  # retention keeps only the newest record
                self.acceptance.declare(self.cleanups.repetition(name))
        elif is_index(record.name) and self.cleanups.through(artifact_name(record.name)):
            self.cleanups.forget_snapshots()
            self._fetch_snapshot(record)
        elif self.cleanups.exist and self._keeps_deleted_state(record):
            self.note(artifact_name(record.name), record.hlc)

    def _keeps_deleted_state(self, record: Record) -> bool:
        """Whether a new kept copy would deliver exactly the version or snapshot whose replica the user deleted."""
        name = artifact_name(record.name)
        unlabelled, _, _ = name.removesuffix(BEFORE_CRASH).rpartition("~")
        original = unlabelled if is_index(record.name) else record.conflict_of
        if not original or self.cleanups.through(original) != record.hlc:
            return False
        return self.cleanups.record_of(name) is None and self.policy.wants(record)

    def _deliver(self, name: str) -> None:
        for version in standing_of(self.ctx, name)[:1]:
            self.inbound.publications.name_held(version)
            self.inbound.consider(version, waited=True)
        for index in self.streams.snapshots(name)[:1]:
            self._fetch_snapshot(index)

    def _fetch_snapshot(self, index: Record) -> None:
        stream = artifact_name(index.name)
        epoch = position_of(index.name).epoch
        needed = (self.streams.at(stream, Position(epoch, number)) for number in needed_numbers(index))
        for record in (*filter(None, needed), index):  # the records of its newest parts may come later
            if not self.ctx.holds(record.digest):
                self.inbound.consider(record, waited=True)

    def _states(self, name: str) -> list[Record]:
        return [*standing_of(self.ctx, name), *self.cleanups.indexes(name)]

    def _declare(self, name: str, through: Hlc) -> None:
        self.cleanups.exist = True
        self.acceptance.declare(self.cleanups.declaration(name, through))
