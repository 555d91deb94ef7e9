"""Cleans up once a local artifact is durable: writes it to its final path, frees its WAL entry and spooled copy.

| the spooled copy is | then |
|---|---|
| a duplicate of a file in the root | it is deleted |
| all that is left of a file that its user deleted | it is deleted |
| a replaced version from the root, above `copy_max` | it is deleted |
| a disposable part on an ephemeral origin | it is deleted |
| a disposable part on a persistent origin | it stays, or is evicted; `maintenance.own_parts` decides |
| on an excluded origin | it is evicted |

A deletion waits while the holders may be destroyed after `spore safe`. It also waits if all holders are ephemeral, and
a persistent one is expected. An eviction asks the holders first.

A durable entry leaves the WAL even if its local file cannot be written, because its remote copies meet `min_copies`.
Otherwise an unwritable root would fill the WAL and block new artifacts.
"""

from collections.abc import Callable
from enum import Enum

from protocol.chunks import CHUNK_BYTES
from protocol.composites import INHERITED_MARK
from protocol.effects import Release
from protocol.names import is_composite, is_held, is_rescued
from protocol.replication.policy import is_snapshot
from protocol.replication.user_files import IN_ROOT_MARK, is_large_original
from protocol.retention.versions.conflicts import continues
from protocol.retention.versions.removals import names_removed
from protocol.transfers.publication import PUBLISH_COUNT, Publications
from protocol.values import ROTATED_MARK, Digest, Place, Record

CHECK_MS = 1_000  # between checks of the spooled copies that could not be deleted yet, at least
CHECK_MS_PER_COPY = 10  # many such copies are checked less often, so that the check takes about 1% of the time
LOGGED_MS_MAX = 2_000  # that a part stays only in the WAL; a peer usually has it much sooner


class Keeping(Enum):
    """The decisions about an origin's last file of durable content."""

    REPLICA = 1  # it stays, and each sweep decides again
    WHILE_IN_USE = 2  # it stays, but a trainer may soon need its space
    SURPLUS = 3


class Releases:
    """Frees the WAL entries and spooled copies of replicated artifacts, in an order that cannot lose data."""

    def __init__(
        self, publications: Publications, keeping: Callable[[Record, bool], Keeping], evict: Callable[[Record], None]
    ) -> None:
        self.ctx = publications.ctx
        self.backlog = publications.policy.backlog
        self.publications = publications
        self.deletions = publications.deletions
        self._keeping = keeping
        self._evict = evict
        self._released: list[Record] = []
        self._protected: dict[Digest, None] = {}  # duplicates that are kept for another pending replication
        self._audited: dict[Digest, None] = {}  # pending content that a peer's audit has asked for
        self._check_due_ms = 0

    # --- events ---

    def on_settled(self, record: Record, removed: Place | None = None) -> None:
        """Clean up after a version has become durable. `removed` is its file, if a user has deleted that."""
        if self._needs_file(record, removed):
            self.publications.publish_later(record)
        else:
            self._release(record)
            self._review(record, removed)

    def on_published(self, record: Record) -> None:
        """Free a local artifact's WAL entry and spooled copy after the attempt to write it to its final path."""
        if self.ctx.accepted_here(record) and record.key not in self.backlog.open:
            self._release(record)
            self._delete_duplicates(record.digest)
            self.on_swept(record)
        if not is_composite(record.name) and (newest := self.ctx.current(record.name)) and newest.key != record.key:
            self.replace_older_file(newest)

    def replace_older_file(self, record: Record) -> None:
        """Publish a put before it is durable, if its path has an older version. Its WAL entry and spooled copy stay."""
        if self.publications.is_behind_older_file(record):
            self.publications.publish_later(record)

    def on_swept(self, record: Record) -> bool:
        """Decide again about a kept copy that may have become surplus, also before a restart. False if none."""
        if self.ctx.excluded:
            may_be_surplus = not self.ctx.states(record.digest)  # an announced copy is a replica from before
        else:
            may_be_surplus = record.size > CHUNK_BYTES and self._is_disposable(record)
        if may_be_surplus and self._asks_holders and self.ctx.places(record.digest):
            self._review_again(record)
            return True
        return False

    def on_audit_question(self, digests: tuple[Digest, ...]) -> None:
        """Note the pending content whose private copy a peer's `spore safe` may count."""
        self._audited |= {digest: None for digest in digests if self.backlog.of(digest)}

    def on_spare(self, digest: Digest) -> None:
        """Schedule the deletion of a spooled copy of data that is already durable, which nothing else cleans up."""
        self._protected[digest] = None

    def publish_waiting_parts(self) -> None:
        """Write the small parts that are still not durable into the root, which must be readable without the WAL."""
        waiting = self.backlog.small_parts
        for _ in range(PUBLISH_COUNT):
            if not waiting or self.ctx.now_ms < waiting[0].since_ms + LOGGED_MS_MAX:
                break
            record = waiting.popleft().record
            if record.key in self.backlog.open and self._asks_holders and self._needs_file(record, None):
                self.publications.publish_later(record)

    def release(self) -> None:
        """After each event, release the WAL entries of durable artifacts and retry deferred deletions of copies."""
        if self._released:
            released, self._released = self._released, []
            self.ctx.emit(Release(tuple(entry for record in released for entry in self.backlog.released_with(record))))
        postponed = self.deletions.postponed
        if not (self._protected or self._audited or postponed) or self.ctx.now_ms < self._check_due_ms:
            return
        self._check_due_ms = self.ctx.now_ms + max(CHECK_MS, CHECK_MS_PER_COPY * len(postponed))
        self._audited = {digest: None for digest in self._audited if self.backlog.of(digest)}
        for digest in [digest for digest in self._protected if not self.backlog.of(digest)]:
            self._delete_duplicates(digest)
        for record in list(postponed):
            self._review_again(record)

    # --- the WAL entry ---

    @property
    def _asks_holders(self) -> bool:
        """Whether this node gives up its last copy only by eviction. A guest cannot evict."""
        return self.ctx.scope is None and (self.ctx.excluded or not self.backlog.members.is_ephemeral(self.ctx.node))

    def _needs_file(self, record: Record, removed: Place | None) -> bool:
        """Whether a version must be published before its WAL entry is released. A removed file is not recreated."""
        places = self.ctx.catalog.places(record.digest)
        if self._is_removed(record, removed):
            return False
        if is_composite(record.name) or self.ctx.excluded:
            is_only_in_wal = not places and INHERITED_MARK not in record.meta
            return is_only_in_wal and (self._asks_holders or not (self.ctx.excluded or ROTATED_MARK in record.meta))
        if places and not self.publications.lacks_name(record, places):
            return False
        return not (_spooled(places) and self._needed_privately(record))

    def _release(self, record: Record) -> None:
        self.ctx.adopted.pop(record.key, None)
        self._released.append(record)
        newest = self.ctx.current(record.name)
        if newest is not None and newest.key != record.key and self.ctx.holds(newest.digest):
            self.publications.name_held(newest)  # the user's file blocked its path until it was durable

    # --- the spooled copy ---

    def _review_again(self, record: Record) -> None:
        """Review the copy of a version that was settled earlier, unless it has lost other copies since."""
        if not (self.ctx.knows_record(record) and self.ctx.places(record.digest)):
            self.deletions.postponed.pop(record, None)
        elif record.key not in self.backlog.open and (self._stays_durable(record) or self.backlog.is_backed_up(record)):
            self._review(record, self.deletions.postponed.pop(record, None))

    def _review(self, record: Record, removed: Place | None) -> None:
        """Delete, evict or keep the spooled copies of a durable version."""
        places = self.ctx.catalog.places(record.digest)
        spooled = _spooled(places)
        if not spooled:
            return
        sharers = self.ctx.catalog.sharers(record.digest)
        if spooled != places:
            # An audit may have counted only the spooled copy, if the user deleted the file while the agent was down.
            if record.digest in self._audited and self._may_lose_holders(record):
                self.deletions.postponed[record] = removed
                self._protected.pop(record.digest, None)
            else:
                self._delete_duplicates(record.digest)
        elif self._is_removed(record, removed) and all(sharer.origin == self.ctx.node for sharer in sharers):
            self._delete_removed(record, removed, spooled)
        elif self.ctx.excluded:
            self._give_up(record, spooled)
        elif is_composite(record.name) and all(map(self._is_disposable, sharers)):
            self._review_part(record, spooled)

    def _review_part(self, part: Record, spooled: tuple[Place, ...]) -> None:
        if self.ctx.coming(part.digest):
            return  # such as another host's record of an equal file
        links = tuple(place for place in spooled if is_held(place.path))
        if any(place.published for place in spooled):  # a replica, which only a full disk evicts
            self._delete(links)
            return
        keeping = self._keeping(part, bool(links)) if self._asks_holders else Keeping.SURPLUS
        if keeping is Keeping.SURPLUS:
            self._give_up(part, spooled)
        elif keeping is Keeping.WHILE_IN_USE:
            self.deletions.postponed[part] = None

    def _give_up(self, record: Record, spooled: tuple[Place, ...]) -> None:
        """Free the space of a surplus copy. On a node without peers, the verified backup is the confirmation."""
        has_root_peer_copy = self.ctx.holds(record.digest) and not self.ctx.states(record.digest)
        if self._asks_holders and not (has_root_peer_copy or self.backlog.is_backed_up(record)):
            self.deletions.postponed[record] = None  # until an eviction succeeds
            self._evict(record)
        else:
            self._delete_last_copy(record, None, spooled)

    def _delete_removed(self, record: Record, removed: Place | None, spooled: tuple[Place, ...]) -> None:
        """Delete what is left of a user's file. The last persistent copy stays while another can be expected.

        It stays no longer, because full holders rotate a checkpoint out only once its origin has no copy.
        """
        is_last = not self.backlog.members.outlast_us(self.backlog.receipts(record).values())
        if is_last and self._expects_persistent_holder(record):
            self.deletions.postponed[record] = removed
        else:
            self._delete_last_copy(record, removed, spooled)

    def _delete_last_copy(self, record: Record, removed: Place | None, spooled: tuple[Place, ...]) -> None:
        if self._may_lose_holders(record):
            self.deletions.postponed[record] = removed
        else:
            self._delete(spooled)

    def _delete_duplicates(self, digest: Digest) -> None:
        """Delete the spooled copies of a file in the root. Defer that while a put or a publication needs them."""
        self._protected.pop(digest, None)
        places = self.ctx.catalog.places(digest)
        spooled = _spooled(places)
        if spooled in ((), places):
            return
        sharers = self.ctx.catalog.sharers(digest)
        if self._is_in_use(digest) or self.ctx.coming(digest) or any(map(self.ctx.is_naming, sharers)):
            self._protected[digest] = None
        elif self.ctx.excluded or not any(map(self._needed_privately, sharers)):
            self._delete(spooled)

    def _delete(self, spooled: tuple[Place, ...]) -> None:
        """Remove some files of one digest from the manifest and unlink them, unless they are in use at either time."""

        def unlink() -> None:
            if not self.publications.is_moving(spooled[0].digest):
                self.deletions.unlink_spare(spooled)

        if spooled and not self._is_in_use(spooled[0].digest):
            self.publications.forget(spooled, unlink)

    # --- conditions ---

    def _is_in_use(self, digest: Digest) -> bool:
        """Whether some content is still being replicated, or its visible file is being moved."""
        return bool(self.backlog.of(digest)) or self.publications.is_moving(digest)

    def _is_disposable(self, record: Record) -> bool:
        """Whether this is our own part, and its writer has the original elsewhere."""
        return ROTATED_MARK in record.meta and is_composite(record.name) and self.publications.policy.is_own(record)

    def _needed_privately(self, record: Record) -> bool:
        """Whether a version has no file but the spooled copy: it is a part, or the snapshot of a database."""
        return is_composite(record.name) or is_snapshot(self.ctx.kind(record.name), record)

    def _is_removed(self, record: Record, removed: Place | None) -> bool:
        """Whether the user deleted this version's file. A file above `copy_max` also counts if it was replaced."""
        if is_composite(record.name):
            return False
        places = self.ctx.catalog.places(record.digest)
        if self._was_deleted_from_root(record, places):
            return True
        if _spooled(places) != places:
            return False
        if places and all(is_held(place.path) for place in places):
            return True
        newest = self.ctx.current(record.name)
        if newest is not None and is_large_original(self.ctx, record) and continues(self.ctx, newest, record):
            return True  # the next save's copy needs the space
        named = removed is not None and not self.publications.lacks_name(record, (removed,))
        return named and newest is not None and newest.key == record.key and not self._needed_privately(record)

    def _was_deleted_from_root(self, record: Record, places: tuple[Place, ...]) -> bool:
        """Whether a user wrote this version in our root and its path is empty now.

        This also holds after a restart, for bytes in the WAL, and after a rename.
        """
        written_here = IN_ROOT_MARK in record.meta and self.publications.policy.is_own(record)
        if not written_here or record.key in self.ctx.adopted or names_removed(record):
            return False
        path = self.publications.policy.wished_path(record)
        return path is not None and all(place.path != path for place in places) and self.ctx.place(path) is None

    def _may_lose_holders(self, record: Record) -> bool:
        """Whether a version is durable only with nodes that have just run `spore safe`, and may be destroyed."""
        audited = any(self.backlog.members.was_audited(c.node) for c in self.backlog.receipts(record).values())
        return audited and not self._stays_durable(record)

    def _expects_persistent_holder(self, record: Record) -> bool:
        """Whether another persistent store accepts a version, or a persistent node is only briefly down."""
        members = self.backlog.members
        if self.backlog.candidates_of(record).persistent:
            return True
        return any(members.is_around(node) and not members.is_alive(node) for node in members.holders())

    def _stays_durable(self, record: Record) -> bool:
        return self.backlog.stays_durable(record, self.publications.policy.series.copies_needed(record))


def _spooled(places: tuple[Place, ...]) -> tuple[Place, ...]:
    """Return the files below `.spore/` that protect our own artifacts, without replicas kept for other nodes."""
    return tuple(place for place in places if place.private and not is_rescued(place.path))
