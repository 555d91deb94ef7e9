"""What policy wants in our own store: strategies, roles, first targets, retention, and who fetches for a group."""

from __future__ import annotations

from collections.abc import Sequence

from protocol.clock import SCANNED_MAX
from protocol.context import Context
from protocol.effects import Publication
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import RESERVED_KIND, Kind
from protocol.gossip.members import Membership
from protocol.names import PEERS_FOLDER, beside_path, is_hidden, publication_path, publishable
from protocol.placement.ranking import is_target, wanted_by_role
from protocol.replication.conflicts import continues
from protocol.replication.control_records import ControlRecords
from protocol.replication.pending import ReplicationBacklog
from protocol.replication.removals import names_removed
from protocol.replication.series import Series
from protocol.values import LINK_MARK, NO_DIGEST, OPEN_MARK, SNAPSHOT_MARK, Digest, Place, Record, State


class Policy:
    """Answers for one node; decides nothing, changes nothing."""

    def __init__(
        self, ctx: Context, members: Membership, backlog: ReplicationBacklog, declarations: ControlRecords
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.declarations = declarations
        self.series = Series(ctx, backlog, declarations)

    def boot(self) -> None:
        """Remember what users have declared; also after a commit has failed, since what was heard may not stand."""
        self.declarations.boot()

    def enough(self, record: Record) -> bool:
        """Whether a version that was durable still has the copies that it needs."""
        return self.backlog.enough(record, self.copies_needed(record), 0)

    def copies_needed(self, record: Record) -> int:
        """How many copies elsewhere a version that was durable needs: one where newer ones of its series are safe."""
        return self.series.copies_needed(record) or self.ctx.min_copies(record)

    def holds(self, digest: Digest) -> bool:
        """Whether our store holds a digest. A departed mate's claim stops counting once a live mate denies it."""
        if not self.ctx.holds(digest):
            return False
        return self.ctx.states(digest) or any(h.store == self.ctx.store for h in self.backlog.copies_of(digest))

    def receives(self, kind: str) -> bool:
        """Whether this node may become a holder of a kind: said by the hosts file, or by how it joined."""
        return not self.ctx.excluded and self.ctx.fleet.receives(self.ctx.node, kind)

    def refusal(self, record: Record) -> Reason:
        """Why this node may not take these bytes, whatever its disk says; "" when it may."""
        kind, node = self.ctx.kind(record.name), self.ctx.node
        if self.ctx.excluded:
            return Reason(Code.EXCLUDED, f"{node} is excluded from sync")
        if kind is None or record.kind == RESERVED_KIND:
            return Reason(Code.UNKNOWN_KIND, f"kind {record.kind} is not in the hosts file of {node}")
        if not self.receives(record.kind):
            return Reason(Code.EXCLUDED, f"{node} does not receive the kind {record.kind}")
        if record.state is not State.LIVE or self.ctx.deleted(record):
            return Reason(Code.DELETED, "it was deleted")
        if not publishable(record.name, record.origin, kind.namespace == "node"):
            return Reason(Code.INVALID_NAME, f"the name {record.name} does not belong to {record.origin}")
        if self.series.expired(record) and self.members.policies_agree() and not self.ctx.holds(record.digest):
            return Reason(Code.DELETED, f"it is older than expire_after of the kind {record.kind} on {node}")
        return NO_REASON

    def wants(self, record: Record) -> bool:
        """Whether policy, as far as it can be told without a look-up, places this record here for good: by the role of
        this node, a pin or a broadcast. The K copies that make it durable stay where they are once there are K."""
        kind = self.ctx.kind(record.name)
        if kind is None or not self.receives(record.kind):
            return False
        role = self.ctx.host.role
        if self.declarations.is_pinned(self.ctx.node, record.name) or self.replaces_file(record):
            return True
        if not (wanted_by_role(kind, role) or self.declarations.is_broadcast(record, kind, role)):
            return False
        return not (record.conflict_of or self.series.copies_needed(record))  # such is no newer than what readers have

    def places_here(self, record: Record) -> bool:
        """Whether policy places this record's bytes in our store."""
        kind = self.ctx.kind(record.name)
        if kind is None or record.state is not State.LIVE:
            return False
        if record.origin == self.ctx.node and not self.replaces_file(record):
            return False
        if not self.wants(record) and not self._completes(kind, record):
            return False
        if not publishable(record.name, record.origin, kind.namespace == "node"):
            return False
        return not self._beyond_retention(kind, record)

    def concerns(self, record: Record) -> bool:
        """Whether it may have to be fetched: what was written here need not, but to replace a removed version."""
        return record.origin != self.ctx.node or names_removed(record)

    def replaces_file(self, record: Record) -> bool:
        """Whether a user's own file, at the path of this version, has the bytes of one that was removed since."""
        path = self.wished_path(record) if names_removed(record) else None
        place = self.ctx.catalog.place(path) if path else None
        return place is not None and not place.published and record.deletes(place.digest)

    def drops(self, record: Record) -> bool:
        """Whether this version is deleted, superseded, or of a kind that our hosts file does not have."""
        kind = self.ctx.kind(record.name)
        return kind is None or self._beyond_retention(kind, record)

    def publication(self, record: Record, paths: Sequence[str]) -> Publication:
        """Where the bytes of this record are to lie, of its `paths`: the first that no user's own file has. Where there
        is none, they go among the private versions."""
        free = [path for path in paths if self._may_take(path, record)]
        if not free:
            return Publication(record, None)
        place = self.ctx.catalog.place(free[0])
        return Publication(record, free[0], place.digest if place else NO_DIGEST, *free[1:])

    def paths(self, record: Record) -> list[str]:
        """Under which paths this version may lie in our root, the best one first: that which its name stands for, and
        one below `peers/`. None while a newer one has them."""
        wished = self.wished_path(record)
        if wished is None:
            return []
        others = record.origin != self.ctx.node and is_hidden(wished)  # no program here shall read it unasked
        return [path for path in (None if others else wished, beside_path(record.name)) if path]

    def wished_path(self, record: Record) -> str | None:
        """The path that the name stands for, unless a newer version has it."""
        if record.conflict_of:
            return None
        kind = self.ctx.kind(record.name)
        newest = next((v for v in self.ctx.versions(record.name) if v.state is State.LIVE), None)
        if kind is None or (newest is not None and newest.order > record.order and newest.digest != record.digest):
            return None
        if record.origin == self.ctx.node and (is_snapshot(kind, record) or _goes_on(record)):
            return None  # its path is that of the live database, of the link, or of the open file
        return publication_path(record.name, record.origin, self.ctx.node, kind.namespace == "node")

    def _may_take(self, path: str, record: Record) -> bool:
        """Whether what we know to lie at a path may make room. Where we know nothing, the depot looks."""
        place = self.ctx.catalog.place(path)
        if place is None or place.digest == record.digest:
            return True
        if place.digest == NO_DIGEST or not self._is_copy(place, record):
            return False
        # Names of two kinds can share a path: whoever has it keeps it, or they would push each other out for ever.
        sharers = self.ctx.catalog.sharers(place.digest)
        others = [sharer for sharer in sharers if sharer.name != record.name]
        return len(others) < len(sharers) or all(self.wished_path(other) != path for other in others)

    def _is_copy(self, place: Place, record: Record) -> bool:
        """Whether a file that lies where this record's name stands for follows the newest version: we put it there for
        others, its kind is handed over, another store recorded the same bytes under this name first, this is a later
        one of our own writer, or a user has removed that version. Any other file is its user's own."""
        kind, store = self.ctx.kind(record.name), self.ctx.store
        if place.published or place.path.startswith(f"{PEERS_FOLDER}/") or (kind is not None and kind.handover):
            return True
        if names_removed(record) and record.deletes(place.digest):
            return True
        known = [*self.ctx.versions(record.name), *self.ctx.catalog.sharers(place.digest)]
        versions = [v for v in known if v.digest == place.digest and record.name in (v.name, v.conflict_of)]
        # The first save of these bytes is the original. A first scan may have found a replica, so it proves nothing.
        saved = sorted((v for v in versions if v.hlc >= SCANNED_MAX), key=lambda v: v.order)
        if any(self.backlog.origin_store(version) not in (b"", store) for version in saved[:1] or versions):
            return True
        return self.backlog.origin_store(record) == store and any(continues(self.ctx, record, v) for v in versions)

    def is_target(self, record: Record) -> bool:
        """Whether we are among the first K stores of this record, as its origin sees it."""
        candidates, copies = self.backlog.candidates_of(record), self.ctx.min_copies(record)
        return is_target(self.ctx.store, record.ranked_by, candidates, copies, self.ctx.kind(record.name))

    def receives_for_store(self) -> bool:
        """In an NFS group, of the members that may receive the first in name order fetches for all."""
        root_peers = [node for node, x in self.members.alive.items() if x.store == self.ctx.store]
        able = [n for n in root_peers if self.members.alive[n].accepting and not self.members.alive[n].excluded]
        return all(self.ctx.node < node for node in able)

    def _completes(self, kind: Kind, record: Record) -> bool:
        """Whether we are one of the K that make it durable, while there are fewer: a copy that is there stays where it
        is, whoever joins, so that nothing moves without need."""
        if kind.strategy == "pull" or not self.receives(record.kind):
            return False
        return not self.enough(record) and self.is_target(record)

    def _beyond_retention(self, kind: Kind, record: Record) -> bool:
        kept = 0
        for version in self.ctx.versions(record.name):  # newest first
            if version.state is State.DELETED:
                return True
            if version.key == record.key:
                return kept >= kind.versions
            kept += version.state is State.LIVE
        return True


def is_snapshot(kind: Kind | None, record: Record) -> bool:
    """Whether these bytes were copied from a live database, which lies at the path that their name stands for."""
    return (kind is not None and kind.snapshot is not None) or SNAPSHOT_MARK in record.meta


def _goes_on(record: Record) -> bool:
    """Whether the bytes were read through a link, or from a file still being written: its path is left alone."""
    return LINK_MARK in record.meta or OPEN_MARK in record.meta
