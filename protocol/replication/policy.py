"""Decides which versions our store should hold, and at which paths.

A copy never moves because the placement has changed. The first K stores change whenever a node joins, leaves or fills
up, so following them would cause needless transfers.
"""

from collections.abc import Iterable, Sequence

from protocol.clock import SCANNED_MAX
from protocol.composites import artifact_name
from protocol.context import Context
from protocol.effects import Publication
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import FILE_KIND, RESERVED_KIND, Kind, path_matches
from protocol.gossip.members import Membership
from protocol.names import PEERS_FOLDER, InvalidNameError, called, is_composite, plain_name, publishable
from protocol.placement.ranking import is_target, wanted_by_role
from protocol.replication import withholding
from protocol.replication.cleanups import Cleanups
from protocol.replication.control_records import ControlRecords
from protocol.replication.path_rule import ANOTHER_NODE
from protocol.replication.pending import ReplicationBacklog
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.retention.versions.conflicts import continues, is_delivered
from protocol.retention.versions.deletion import is_root_peers_file
from protocol.retention.versions.lineage import Lineages, is_database, is_per_node_file
from protocol.retention.versions.removals import names_removed
from protocol.retention.versions.retirements import Retirements
from protocol.retention.versions.series import Series
from protocol.retention.versions.windows import Windows
from protocol.shared_roots.group import may_have_written
from protocol.values import LINK_MARK, NO_DIGEST, OPEN_MARK, SNAPSHOT_MARK, Digest, Holding, Place, Record, State


class Policy:
    """Decides, without side effects, which versions this node should store and at which paths."""

    def __init__(
        self, ctx: Context, members: Membership, backlog: ReplicationBacklog, declarations: ControlRecords
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.declarations = declarations
        self.series = Series(ctx, backlog, declarations)
        self.retirements = Retirements(ctx)
        self.cleanups = Cleanups(ctx)
        self.lineages = Lineages(ctx)
        self.windows = Windows(ctx, declarations)
        self.has_left_to_rentals = False  # since the start, we have evicted a copy that only ephemeral nodes confirmed

    def boot(self) -> None:
        """Load the pins and broadcasts. Also called after a failed commit, which may have invalidated them."""
        self.declarations.boot()
        self.cleanups.boot()

    def was_cleaned_up(self, record: Record) -> bool:
        """Whether the user deleted our replica of this version or snapshot, or that of a later one."""
        return self.cleanups.covers(record) and not self.reclaims_path(record)

    def enough(self, record: Record) -> bool:
        """Whether a version that was durable still has the copies that it needs."""
        return self.backlog.enough(record, self.copies_needed(record))

    def copies_needed(self, record: Record) -> int:
        """Return the remote copies that a once-durable version needs: one if it is superseded in its series."""
        return self.series.copies_needed(record) or self.ctx.min_copies(record)

    def can_acknowledge(self, record: Record) -> bool:
        """Whether this node may tell a sender that our store has a version.

        A part belongs to the one node on a shared root that stored it, which may delete it without knowing this record.
        That also holds for a file that we have taken over, because its owner may only be cut off.
        """
        return self.has_own_copy(record) if is_composite(record.name) else self.ctx.holds(record.digest)

    def has_own_copy(self, record: Record) -> bool:
        """Whether this node itself has announced a copy of a version, and that is not a borrowed part."""
        return self.ctx.states(record.digest) and not self.is_borrowed_part(record)

    def is_borrowed_part(self, record: Record) -> bool:
        """Whether our only files of a part are those that we have taken over from a node on our root."""
        places = self.ctx.places(record.digest) if is_composite(record.name) else ()
        return bool(places) and all(is_root_peers_file(self.members, place) for place in places)

    def is_left_to_root_peer(self, digest: Digest) -> bool:
        """Whether only another live node on our root has announced some content. That node manages its files."""
        if self.ctx.states(digest):
            return False
        live = (node for node in self.ctx.holders_in_store(digest) if node in self.members.alive)
        return any(self.ctx.writers.shares_root(node, self.ctx.fleet) for node in live)  # a cloned disk has our id too

    def receives(self, kind: str) -> bool:
        """Whether this node may hold a kind, according to the hosts file or its join token."""
        return not self.ctx.excluded and self.ctx.fleet.receives(self.ctx.node, kind)

    def refusal(self, record: Record) -> Reason:
        """Return why policy forbids this node to hold a version, or `NO_REASON`. Disk space is not considered."""
        kind, node = self.ctx.kind(record.name), self.ctx.node
        if self.ctx.excluded:
            return Reason(Code.EXCLUDED, f"{node} is excluded from sync")
        if kind is None or record.kind == RESERVED_KIND:
            return Reason(Code.UNKNOWN_KIND, f"kind {record.kind} is not in the hosts file of {node}")
        if not self.receives(record.kind):
            return Reason(Code.EXCLUDED, f"{node} does not receive the kind {record.kind}")
        if record.state is not State.LIVE or self.ctx.deleted(record) or self.retirements.covers(record):
            return Reason(Code.DELETED, "it was deleted")
        if not self.has_valid_name(kind, record):
            return Reason(Code.INVALID_NAME, f"the name {record.name} does not belong to {record.origin}")
        if self.series.expired(record) and self.members.policies_agree() and not self.ctx.holds(record.digest):
            return Reason(Code.DELETED, f"it is older than expire_after of the kind {record.kind} on {node}")
        return NO_REASON

    def has_valid_name(self, kind: Kind, record: Record) -> bool:
        """Whether every node can store a file under a record's name, and its origin may use that name."""
        is_per_node = kind.namespace == "node"
        if not publishable(record.name, is_per_node):
            return False
        if record.conflict_of and not publishable(plain_name(record.name, record.conflict_of), is_per_node):
            return False
        return not is_per_node or may_have_written(self.members, record)

    def wants(self, record: Record) -> bool:
        """Whether this node should hold a version because of its role, a pin or a broadcast.

        Replicas that are needed only for durability are decided in `_completes`.
        """
        kind = self.ctx.kind(record.name)
        if kind is None or not self.receives(record.kind):
            return False
        if self.declarations.is_pinned(self.ctx.node, artifact_name(record.name)) or self.replaces_file(record):
            return True
        if self.cleanups.is_unneeded(record) or self.windows.excludes(record):
            return False
        roles = self._roles_on_root(kind)
        if not any(wanted_by_role(kind, role) or self.declarations.is_broadcast(record, kind, role) for role in roles):
            return False
        return not (self._is_only_kept(record) or self.series.copies_needed(record))  # readers have newer versions

    def _roles_on_root(self, kind: Kind) -> list[str]:
        """Return our role, and those of the live nodes on our root that receive a kind. One node fetches for all."""
        peers = (node for node in self.members.root_peers() if self.ctx.fleet.receives(node, kind.name))
        return [self.ctx.host.role, *(self.members.alive[node].role for node in peers)]

    def _is_only_kept(self, record: Record) -> bool:
        """Whether a version is a conflict copy that no program on this node expects as a file."""
        return bool(record.conflict_of) and (self.is_own(record) or not is_delivered(self.ctx, record))

    def is_inherited(self, record: Record) -> bool:
        """Whether an earlier machine with our name wrote a file that our role wants. It is delivered as a replica."""
        ctx = self.ctx
        kind = ctx.kind(record.name) if record.origin == ctx.node else None
        if kind is None or not wanted_by_role(kind, ctx.host.role) or record.state is not State.LIVE:
            return False
        if is_per_node_file(ctx, record.name):
            return self.lineages.is_left_behind(record)
        return self.lineages.is_from_predecessor(record)

    def is_own(self, record: Record) -> bool:
        """Whether a record has our node's name, and is not inherited."""
        return record.origin == self.ctx.node and not self.is_inherited(record)

    def was_written_here(self, record: Record) -> bool:
        """Whether a record's file belongs to the users of our root, so that it needs no replica here."""
        return self.ctx.is_our_writer(record.origin) and not self.is_inherited(record)

    def places_here(self, record: Record) -> bool:
        """Whether our store should hold this version."""
        kind = self.ctx.kind(record.name)
        if kind is None or record.state is not State.LIVE:
            return False
        if self.is_own(record) and not self.replaces_file(record):
            return False
        if not self.wants(record) and not self._completes(kind, record):
            return False
        return self.has_valid_name(kind, record) and not self._beyond_retention(kind, record)

    def concerns(self, record: Record) -> bool:
        """Whether we may have to fetch a version. Our own versions are fetched only to replace a removed one."""
        return not self.is_own(record) or names_removed(record)

    def replaces_file(self, record: Record) -> bool:
        """Whether the user's file at this version's path contains a version that has been removed."""
        place = self._file_at_wished_path(record) if names_removed(record) else None
        return place is not None and not place.published and record.deletes(place.digest)

    def reclaims_path(self, record: Record) -> bool:
        """Whether a publisher's version must replace another file at its path, on a node that only reads the kind."""
        if record.key in self.ctx.overwritten and (wished := self.wished_path(record)):
            return self.ctx.catalog.place(wished) is None
        follows = withholding.follows_publishers(self.ctx, record) and not self.refusal(record)
        place = self._file_at_wished_path(record) if follows else None
        return place is not None and place.digest != record.digest and withholding.is_kept(self.ctx, place, record.name)

    def _file_at_wished_path(self, record: Record) -> Place | None:
        path = self.wished_path(record)
        return self.ctx.catalog.place(path) if path else None

    def drops(self, record: Record) -> bool:
        """Whether this version is deleted, superseded, or of a kind that our hosts file does not have."""
        kind = self.ctx.kind(record.name)
        return kind is None or self._beyond_retention(kind, record)

    def publication(self, record: Record, paths: Sequence[str]) -> Publication:
        """Choose where to write a replica: the first of `paths` that no user's file occupies, else a private file."""
        free = [path for path in paths if self._may_take(path, record)]
        if not free:
            return Publication(record, None)
        place = self.ctx.catalog.place(free[0])
        return Publication(record, free[0], place.digest if place else NO_DIGEST, free[1] if free[1:] else None)

    def paths(self, record: Record) -> list[str]:
        """Return a version's possible paths, best first: that of its name, then one below `peers/`.

        A superseded or displaced version has none, and neither has one whose replica the user deleted.
        """
        wished = self.wished_path(record)
        if wished is None or self.was_cleaned_up(record) or self.windows.is_displaced(record):
            return []
        return self.possible_paths(record, record.name, wished)

    def possible_paths(self, record: Record, name: str, path: str) -> list[str]:
        """Return the paths that a version of a name may have here, best first.

        A directory below `models/` may yet become one artifact, which the replicas of its first files would keep from
        its path. They therefore stay below `peers/`, unless a user has asked for them.
        """
        reader = self.reader_of(record)
        paths = self.ctx.fleet.possible_paths(name, record.origin, reader, path)
        if record.kind != FILE_KIND or reader == record.origin or not path_matches("models/*/**/*", path):
            return paths
        was_found = IN_ROOT_MARK in record.meta or is_composite(record.name)
        return paths[1:] if was_found and not self.declarations.is_declared(called(name)) else paths

    def reader_of(self, record: Record) -> str:
        """Return the node whose paths apply to a record here. An inherited file has those of any other node."""
        if IN_ROOT_MARK in record.meta and self.was_written_here(record):
            return record.origin  # all nodes of a shared root have the original
        return ANOTHER_NODE if self.is_inherited(record) else self.ctx.node

    def restored_path(self, record: Record) -> str | None:
        """Return where `spore get --here` writes a whole version. An inherited one becomes this machine's own file."""
        is_live = is_snapshot(self.ctx.kind(record.name), record) or _has_live_path(record)
        if is_live or record.conflict_of or not self.is_inherited(record):
            return self.wished_path(record)
        return self.ctx.fleet.path_of(record.name, record.origin, self.ctx.node)

    def wished_path(self, record: Record) -> str | None:
        """Return the path in the root that a version's name maps to, or None if it must not be written there."""
        if self._is_only_kept(record) or is_composite(record.name):
            return None
        kind = self.ctx.kind(record.name)
        versions = self.ctx.versions(record.name)
        is_cut_replica = withholding.may_be_half_written(self.ctx, record) and not self.was_written_here(record)
        if is_cut_replica or withholding.is_passed_over(record, versions):
            return None
        eligible = (version for version in versions if not withholding.is_passed_over(version, versions))
        newest = next((v for v in eligible if v.state is State.LIVE), None)
        if kind is None or (newest is not None and newest.order > record.order and newest.digest != record.digest):
            return None
        if (is_snapshot(kind, record) or _has_live_path(record)) and self.was_written_here(record):
            return None  # the path belongs to the live database, the symlink or the open file
        try:
            return None if self.is_assembled(record) else self.plain_path(record)
        except InvalidNameError:  # a peer can send a record with any name
            return None

    def is_assembled(self, record: Record) -> bool:
        """Whether a whole version is stored privately, while the agent keeps a separate plain file of it up to date.

        That holds for another writer's database, because even a program that only reads one may write to its file.
        A cluster-wide name stays an ordinary file if it was stored as one.
        """
        if not is_database(record) or self.was_written_here(record):
            return False
        return is_per_node_file(self.ctx, record.name) or SNAPSHOT_MARK in record.meta

    def plain_path(self, record: Record) -> str:
        """Return the path at which programs on this node expect the file of a version or a snapshot.

        Raises InvalidNameError if the name is not `publishable`.
        """
        name = plain_name(record.name, record.conflict_of)
        return self.ctx.fleet.path_of(name, record.origin, self.reader_of(record))

    def _may_take(self, path: str, record: Record) -> bool:
        """Whether a version may be written to `path`, displacing the file that the manifest lists there, if any."""
        place = self.ctx.catalog.place(path)
        if place is None or place.digest == record.digest:
            return True
        if place.digest == NO_DIGEST or not self.is_copy(place, record):
            return False
        # Names of two kinds can share a path. The first keeps it, or they would displace each other forever.
        sharers = self.ctx.catalog.sharers(place.digest)
        others = [sharer for sharer in sharers if sharer.name != record.name]
        return len(others) < len(sharers) or all(self.wished_path(other) != path for other in others)

    def is_copy(self, place: Place, record: Record) -> bool:
        """Whether a newer version may replace the file at its path. If not, the file belongs to a user.

        It may in any of these cases:

        - We published the file as a replica, or the kind has `handover`.
        - A user removed the file's version.
        - This node is not among the kind's `publishers`, and a record keeps the file.
        - Another store recorded the same data under this name first.
        - The record is a later version by our own writer.
        """
        if withholding.follows_publishers(self.ctx, record) and withholding.is_kept(self.ctx, place, record.name):
            return True
        if withholding.is_unfinished_successor(self.ctx, place, record):
            return False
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
        """Whether placement ranks our store among the `min_copies` stores that should replicate this version."""
        candidates, copies = self.backlog.candidates_of(record), self.ctx.min_copies(record)
        return is_target(self.ctx.store, record.ranked_by, candidates, copies, self.ctx.kind(record.name))

    def must_outlast_holders(self, record: Record, holdings: Iterable[Holding]) -> bool:
        """Whether placement selects our persistent store for a version whose other replicas are all ephemeral.

        Such a version can be durable, but its holders may be preempted together.
        """
        members = self.members
        if members.is_ephemeral(self.ctx.node):
            return False
        stores = (self.ctx.store, self.backlog.origin_store(record))
        replicas = members.counted(held for held in holdings if held.store not in stores)
        is_exposed = bool(replicas) and members.are_ephemeral(replicas)
        return is_exposed and self.is_target(record) and not self._was_evicted(record.digest)

    def _was_evicted(self, digest: Digest) -> bool:
        """Whether we gave up some content for space. Fetching it would fill the disk, which would evict it again."""
        own = self.ctx.catalog.statements_by(digest, [self.ctx.node]) if self.has_left_to_rentals else ()
        return any(held.store == self.ctx.store and not held.present for held in own)

    def receives_for_store(self) -> bool:
        """Whether this node fetches for its store. In an NFS group, the first eligible node in name order does."""
        on_root = (row for row in self.members.alive.values() if row.store == self.ctx.store)
        return all(self.ctx.node < row.node for row in on_root if row.accepting and not row.excluded)

    def _completes(self, kind: Kind, record: Record) -> bool:
        """Whether a version lacks copies and placement selects our store. Existing copies are never rebalanced."""
        if not self.receives(record.kind):
            return False
        if self.enough(record):
            return self.must_outlast_holders(record, self.backlog.copies_of(record.digest))
        return kind.strategy != "pull" and self.is_target(record)

    def _beyond_retention(self, kind: Kind, record: Record) -> bool:
        if self.retirements.covers(record):
            return True
        kept = 0
        versions = self.ctx.versions(record.name)
        for version in versions:  # newest first
            if version.state is State.DELETED:
                return True
            if version.key == record.key:
                return kept >= kind.versions
            kept += version.state is State.LIVE and not withholding.is_passed_over(version, versions)
        return True


def is_snapshot(kind: Kind | None, record: Record) -> bool:
    """Whether a version is a snapshot of a live database, which occupies the path of its name."""
    is_plain_file = IN_ROOT_MARK in record.meta  # a kind of databases also has the other files of its directory
    return SNAPSHOT_MARK in record.meta or (kind is not None and kind.snapshot is not None and not is_plain_file)


def _has_live_path(record: Record) -> bool:
    """Whether a version was read through a symlink or from an open file, whose path must not be overwritten."""
    return LINK_MARK in record.meta or OPEN_MARK in record.meta
