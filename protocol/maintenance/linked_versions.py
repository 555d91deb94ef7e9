"""Protects the versions above `copy_max` against being overwritten in the root before they are durable.

The first such version of a file is ingested by a hard link, so that its upload begins at once. The same holds for every
version of a directory. It then gets a copy of its own in the background, and `transfers.release` deletes both.

- If an earlier version was overwritten before it was durable, the copy is made at once, provided the next save fits.
- Otherwise it is made once a fast upload would have finished, and only on an ample disk.
- A copy whose original still exists is deleted again when that room is gone.
- An unsent version is dropped once its writer has as many newer ones as the kind keeps, unless its upload has begun.

A file that is known to be overwritten in place is copied while it is read instead, in the root as in a watch.
"""

from protocol.events import VolumeMeasured
from protocol.names import is_folder, is_held
from protocol.replication.pending import PendingReplication
from protocol.replication.user_files import is_large_original
from protocol.replication.withholding import is_passed_over
from protocol.retention.collector.margins import RESERVED_SAVES
from protocol.retention.space.headroom import needed_bytes
from protocol.retention.versions.conflicts import continues
from protocol.retention.versions.retirements import is_held_version
from protocol.retention.versions.rules import Retention
from protocol.transfers.outbound import Outbound
from protocol.transfers.publication import Publications
from protocol.values import Place, Record, RecordKey

FAST_BYTES_PER_MS = 64 << 10  # 64 MiB/s; a copy would compete with a faster upload for the disk and the processor


class LinkedVersions:
    """Makes and deletes the copies whenever the driver has measured the root's volume."""

    def __init__(self, publications: Publications, retention: Retention, outbound: Outbound) -> None:
        self.ctx = retention.ctx
        self.backlog = retention.backlog
        self._publications = publications
        self._retention = retention
        self._outbound = outbound
        self._tried: set[RecordKey] = set()  # a copy that has failed or had to give way is not made again
        self._copying_bytes = 0  # the size of the copies that are being made
        self._spare_bytes = 0  # that of the copies beside an original, as far as this measurement has reviewed them

    def on_measured(self, event: VolumeMeasured) -> bool:
        """Apply the rules, newest version first. Returns whether a deletion has outdated the measurement."""
        large = [each for each in self.backlog.open.values() if each.own and is_large_original(self.ctx, each.record)]
        self._tried &= self.backlog.open.keys()
        begun = event.backing_up | {digest for _, digest in self._outbound.open_offers()}
        self._copying_bytes = sum(each.record.size for each in large if self.ctx.is_naming(each.record))
        self._spare_bytes = 0
        for pending in reversed(large):
            record = pending.record
            if self.ctx.under_way(record) or is_held_version(self.ctx, record):
                continue
            versions = self.ctx.versions(record.name)
            if not pending.receipts and record.digest not in begun and self._is_surplus(record, versions):
                self._retention.drop([record], versions)
                return True
            if not pending.kept and (needless := self._review_copy(pending, versions, event)):
                self._retention.deletions.give_up(needless)
                return True
        return False

    def _review_copy(self, pending: PendingReplication, versions: list[Record], event: VolumeMeasured) -> list[Place]:
        """Begin a linked version's copy if that is due. Return its copy if that must be deleted again."""
        record = pending.record
        places = self.ctx.places(record.digest)
        copies = [place for place in places if place.private and not is_held(place.path)]
        originals = [place for place in places if place.device == event.volume and place not in copies]
        if not originals:
            return []
        # No program can write to a link that is its file's last name. That is unknown for a directory's files.
        if not is_folder(record.name) and all(place in event.files for place in originals):
            return copies
        is_urgent = any(map(self._was_overwritten, versions[1:]))
        next_bytes = record.size if is_urgent else RESERVED_SAVES * (self._spare_bytes + record.size)
        room_bytes = event.free_bytes - needed_bytes(event.save_bytes + next_bytes)
        if copies:
            self._spare_bytes += record.size
            return copies if room_bytes < 0 else []
        is_slow = (self.ctx.now_ms - pending.since_ms) * FAST_BYTES_PER_MS >= record.size
        is_due = is_urgent or (is_slow and event.is_space_known and not self._copying_bytes and not self._outbound.held)
        if is_due and room_bytes - self._copying_bytes >= record.size:
            self._copy(record)
        return []

    def _was_overwritten(self, version: Record) -> bool:
        """Whether our version has lost its link before it was durable."""
        has_link = any(is_held(place.path) for place in self.ctx.places(version.digest))
        return version.origin == self.ctx.node and not (has_link or self.backlog.enough(version))

    def _copy(self, record: Record) -> None:
        kind = self.ctx.kind(record.name)
        if kind and record.key not in self._tried and self.ctx.fleet.may_copy(kind, self.ctx.node, record.size):
            self._tried.add(record.key)
            self._copying_bytes += record.size
            self._publications.copy_privately([record])

    def _is_surplus(self, record: Record, versions: list[Record]) -> bool:
        """Whether we have as many later whole versions as the kind keeps, so that retention would drop this one."""
        kind = self.ctx.kind(record.name)
        if kind is None or not (self._retention.has_started() and self.backlog.members.policies_agree()):
            return False
        later = (each for each in versions if continues(self.ctx, each, record) and not is_passed_over(each, versions))
        digests = {each.digest for each in later if self.ctx.places(each.digest)}
        return len(digests - {record.digest}) >= kind.versions
