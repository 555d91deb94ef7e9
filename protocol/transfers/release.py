"""Cleans up once a local artifact is durable: writes it to its final path, frees its WAL entry and spooled copy.

A durable entry leaves the WAL even if its local file cannot be written, because its remote copies meet `min_copies`.
Otherwise an unwritable root would fill the WAL and block new artifacts.
"""

from __future__ import annotations

from protocol.composites import INHERITED_MARK
from protocol.context import Context
from protocol.effects import Release
from protocol.names import is_composite, is_held, is_rescued
from protocol.replication.deletion import Deletions
from protocol.replication.pending import ReplicationBacklog
from protocol.replication.policy import is_snapshot
from protocol.replication.removals import names_removed
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.transfers.publication import PUBLISH_COUNT, Publications
from protocol.values import ROTATED_MARK, Digest, Place, Record

CHECK_MS = 1_000  # between checks of private copies that a pending replication protected
LOGGED_MS_MAX = 2_000  # that a part stays only in the WAL; a peer usually has it much sooner


class Releases:
    """Frees the WAL entries and spooled copies of replicated artifacts, in an order that cannot lose data."""

    def __init__(
        self, ctx: Context, backlog: ReplicationBacklog, publications: Publications, deletions: Deletions
    ) -> None:
        self.ctx = ctx
        self.backlog = backlog
        self.publications = publications
        self.deletions = deletions
        self._released: list[Record] = []
        self._protected: dict[Digest, None] = {}  # private copies kept for another pending replication
        self._audited: dict[Digest, None] = {}  # pending content that a peer's audit has asked for
        self._check_due_ms = 0
        publications.when_own_published(self.on_published)

    def on_settled(self, record: Record, removed: Place | None = None) -> None:
        """Clean up after a version has become durable.

        Data from the CLI is published before its WAL entry is released. The private copy of a watched file is deleted.
        An excluded node keeps only a copy that no other persistent node has. A file that its user has `removed` is not
        recreated.
        """
        places = self.ctx.catalog.places(record.digest)
        private = _spooled(places)
        if is_composite(record.name):
            self._settle_part(record, places)
            return
        if places and private == tuple(places) and self._is_removed(record, removed, private):
            self._release(record)
            self._delete_removed(record, removed, private)
            return
        if self._was_deleted_from_root(record, places):
            self._release(record)
            if len(private) < len(places):
                self._forget_duplicate(record, removed, private)
            elif private:
                self._delete_removed(record, removed, private)
            return
        if self.ctx.excluded:
            self._settle_excluded(record, places)
            return
        unnamed = not places or self.publications.lacks_name(record, places)
        if unnamed and not (private and self._needed_privately(record)):
            self.publications.publish_later(record)
            return
        self._release(record)
        if len(private) < len(places) and not self._needed_privately(record):
            self._forget_duplicate(record, removed, private)

    def on_audit_question(self, digests: tuple[Digest, ...]) -> None:
        """Note the pending content whose private copy a peer's `spore safe` may count."""
        self._audited |= {digest: None for digest in digests if self.backlog.of(digest)}

    def _forget_duplicate(self, record: Record, removed: Place | None, private: tuple[Place, ...]) -> None:
        """Delete the private copy of a file in the root. Defer that if an audit may have counted only that copy.

        The user may have deleted the file in the root without our knowledge, as while the agent was down.
        """
        if private and record.digest in self._audited and self._may_lose_holders(record):
            self.deletions.postponed[record] = removed
            self._protected.pop(record.digest, None)
        else:
            self._forget(private)

    def _settle_excluded(self, record: Record, places: tuple[Place, ...]) -> None:
        """Delete an excluded node's copy, unless it must be kept. Content from the WAL then gets a private file."""
        if not places and self._lacks_persistent_holder(record.digest):
            self.publications.publish_later(record)
            return
        self._release(record)
        if not self._must_keep_excluded(places):
            self._forget(_spooled(places))

    def _settle_part(self, record: Record, places: tuple[Place, ...]) -> None:
        """Keep a durable part of a stream as a private file, unless its writer can read it again from its source."""
        if not places and INHERITED_MARK not in record.meta and not self._is_spare_part(record, places):
            self.publications.publish_later(record)  # its only bytes are in the WAL
            return
        self._release(record)
        private = _spooled(places)
        if private and self._is_spare_part(record, places):
            self._delete_removed(record, None, private)

    def _is_spare_part(self, record: Record, places: tuple[Place, ...]) -> bool:
        """Whether this node needs no copy of a durable part. Without `places`, the content is in the WAL."""
        digest = record.digest
        if self.ctx.excluded:
            is_needed = self._must_keep_excluded(places) if places else self._lacks_persistent_holder(digest)
            return not is_needed
        if self._is_only_persistent_copy(record):
            return False
        if not places:
            return ROTATED_MARK in record.meta
        if any(place.published for place in places):
            return False  # only eviction deletes a replica, after asking the holders
        if self.ctx.coming(digest):
            return False  # such as another host's record of an equal file
        sharers = self.ctx.catalog.sharers(digest)
        return all(r.origin == self.ctx.node and is_composite(r.name) and ROTATED_MARK in r.meta for r in sharers)

    def _is_only_persistent_copy(self, record: Record) -> bool:
        """Whether this node is persistent and no other holder is, so that all of those may be preempted at once."""
        if not self._is_persistent() or self.backlog.is_backed_up(record):
            return False
        return all(self.backlog.members.is_ephemeral(holder.node) for holder in self.backlog.receipts(record).values())

    def _is_persistent(self) -> bool:
        return self.ctx.scope is None and not self.backlog.members.is_ephemeral(self.ctx.node)

    def _must_keep_excluded(self, places: tuple[Place, ...]) -> bool:
        """Whether an excluded node's spooled files of one digest are the only persistent copy that it can rely on."""
        if not places or len(_spooled(places)) < len(places):
            return False
        return self._lacks_persistent_holder(places[0].digest)

    def _lacks_persistent_holder(self, digest: Digest) -> bool:
        """Whether this node is persistent, and neither a bucket nor a reliable persistent peer has the content."""
        if not self._is_persistent():
            return False
        members = self.backlog.members
        if all(map(self.backlog.is_backed_up, self.ctx.catalog.sharers(digest))):
            return False
        others = [held for held in self.backlog.copies_of(digest) if held.store != self.ctx.store]
        holders = [held.node for held in others if members.maintains(held.node, held.store)]
        alive = [node for node in holders if members.is_alive(node)]
        return all(members.is_ephemeral(node) or members.was_audited(node) for node in alive)

    def _release(self, record: Record) -> None:
        self.ctx.adopted.pop(record.key, None)
        self._released.append(record)
        newest = self.ctx.current(record.name)
        if newest is not None and newest.key != record.key and self.ctx.holds(newest.digest):
            self.publications.name_held(newest)  # the user's file blocked its path until it was durable

    def publish_waiting_parts(self) -> None:
        """Write the small parts that are still not durable into the root, which must be readable without the WAL."""
        waiting = self.backlog.small_parts
        for _ in range(PUBLISH_COUNT):
            if not waiting or self.ctx.now_ms < waiting[0].since_ms + LOGGED_MS_MAX:
                break
            record = waiting.popleft().record
            is_logged = record.key in self.backlog.open and INHERITED_MARK not in record.meta
            if is_logged and self._is_persistent() and not self.ctx.places(record.digest):
                self.publications.publish_later(record)

    def release(self) -> None:
        """After each event, release the WAL entries of durable artifacts and retry deferred deletions of copies."""
        if self._released:
            released, self._released = self._released, []
            self.ctx.emit(Release(tuple(entry for record in released for entry in self.backlog.released_with(record))))
        if (self._protected or self._audited or self.deletions.postponed) and self.ctx.now_ms >= self._check_due_ms:
            self._check_due_ms = self.ctx.now_ms + CHECK_MS
            self._audited = {digest: None for digest in self._audited if self.backlog.of(digest)}
            self._forget_unprotected()
            self._resume_postponed()

    def on_spare(self, digest: Digest) -> None:
        """Schedule the deletion of a spooled copy of data that is already durable, which nothing else cleans up."""
        self._protected[digest] = None

    def on_swept(self, record: Record) -> None:
        """On an excluded node, delete the kept copy of an own version that another persistent node has by now.

        A copy that the node announced before it was excluded may be a replica, which only eviction deletes.
        """
        if not (self.ctx.excluded and record.origin == self.ctx.node and self._is_persistent()):
            return
        places = tuple(self.ctx.places(record.digest))
        if not _spooled(places) or self.ctx.states(record.digest) or self.backlog.has_pending(record.digest):
            return
        if self._stays_durable(record) and not self._must_keep_excluded(places):
            self._forget(_spooled(places))

    def _needed_privately(self, record: Record) -> bool:
        """Whether the spooled copy must be kept because it is the only file of a database snapshot."""
        return is_snapshot(self.ctx.kind(record.name), record)

    def _forget_unprotected(self) -> None:
        """Delete the spooled copies that no pending replication needs any more."""
        for digest in [digest for digest in self._protected if not self.backlog.of(digest)]:
            sharers = self.ctx.catalog.sharers(digest)
            if any(map(self.ctx.is_naming, sharers)):
                continue  # a publication is reading it
            del self._protected[digest]
            places = self.ctx.catalog.places(digest)
            private = _spooled(places)
            if self.ctx.excluded:
                is_spare = not self._must_keep_excluded(places)
            else:
                is_spare = len(private) < len(places) and not any(map(self._needed_privately, sharers))
            if is_spare:
                self._forget(private)

    def _forget(self, private: tuple[Place, ...]) -> None:
        """Delete private copies, or defer those that are still needed, also by a put that is being committed."""
        places = tuple(place for place in private if not (self._protects(place) or self.ctx.coming(place.digest)))
        self._protected |= dict.fromkeys(place.digest for place in private if place not in places)
        if places:
            self.publications.forget(places, lambda: self._remove_private(places))

    def _is_removed(self, record: Record, removed: Place | None, private: tuple[Place, ...]) -> bool:
        """Whether the user deleted this version's file, as opposed to replacing it with a newer version."""
        if all(is_held(place.path) for place in private):
            return True
        newest = self.ctx.current(record.name)
        named = removed is not None and not self.publications.lacks_name(record, (removed,))
        return named and newest is not None and newest.key == record.key and not self._needed_privately(record)

    def _was_deleted_from_root(self, record: Record, places: tuple[Place, ...]) -> bool:
        """Return whether a user wrote this version in our root and its path is empty now.

        Unlike `_is_removed`, this also holds after a restart, for bytes in the WAL, and after a rename.
        """
        written_here = IN_ROOT_MARK in record.meta and record.origin == self.ctx.node
        if not written_here or record.key in self.ctx.adopted or names_removed(record):
            return False
        path = self.publications.policy.wished_path(record)
        return path is not None and all(place.path != path for place in places) and self.ctx.place(path) is None

    def _is_replica(self, digest: Digest) -> bool:
        """Whether another node's version has this digest, so that our spooled file may be a replica of that version."""
        sharers = () if self.ctx.excluded else self.ctx.catalog.sharers(digest)
        return any(record.origin != self.ctx.node for record in sharers)

    def _delete_removed(self, record: Record, removed: Place | None, held: tuple[Place, ...]) -> None:
        """Delete our spooled copies of a file that its user deleted. Defer that if its holders may be destroyed."""
        if self._is_replica(record.digest):
            return
        if self._may_lose_holders(record):
            self.deletions.postponed[record] = removed
        elif not any(map(self._protects, held)):
            self.publications.forget(held, lambda: self._remove_private(held))

    def _may_lose_holders(self, record: Record) -> bool:
        """Whether a version is durable only with nodes that have just run `spore safe`, and may be destroyed."""
        audited = any(self.backlog.members.was_audited(c.node) for c in self.backlog.receipts(record).values())
        return audited and not self._stays_durable(record)

    def _stays_durable(self, record: Record) -> bool:
        return self.backlog.stays_durable(record, self.publications.policy.series.copies_needed(record))

    def _resume_postponed(self) -> None:
        """Run the deletions that were deferred because holders might be destroyed, once enough other copies exist."""
        for record, removed in list(self.deletions.postponed.items()):
            if not (self.ctx.knows_record(record) and self.ctx.places(record.digest)):
                del self.deletions.postponed[record]
            elif record.key not in self.backlog.open and self._stays_durable(record):
                del self.deletions.postponed[record]
                self.on_settled(record, removed)

    def _remove_private(self, places: tuple[Place, ...]) -> None:
        """Unlink private copies, except those that are needed again or are back in the manifest."""
        self.deletions.unlink_spare(place for place in places if not self.publications.is_moving(place.digest))

    def _protects(self, private: Place) -> bool:
        """Whether a spooled copy must be kept: it is still being replicated, or the visible file is being moved."""
        return bool(self.backlog.of(private.digest)) or self.publications.is_moving(private.digest)

    def on_published(self, record: Record) -> None:
        """Free a local artifact's WAL entry and spooled copy after the attempt to write it to its final path."""
        if self.ctx.accepted_here(record) and record.key not in self.backlog.open:
            self._release(record)
            places = self.ctx.catalog.places(record.digest)
            private = _spooled(places)
            if len(private) < len(places) and not self._needed_privately(record):
                self._forget(private)


def _spooled(places: tuple[Place, ...]) -> tuple[Place, ...]:
    """Return the files below `.spore/` that protect our own artifacts, without replicas kept for other nodes."""
    return tuple(place for place in places if place.private and not is_rescued(place.path))
