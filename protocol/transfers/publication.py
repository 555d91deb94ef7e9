"""Moves verified data to its final path ("publishes" it) and records that. Every incoming transfer ends here.

The steps are: fsync, rename, fsync the directory, commit the file's location to the manifest, and announce the copy to
peers. Files that were moved aside, overwritten or left unreferenced are recorded in the same commit or right after it.
"""

from collections.abc import Callable, Collection
from dataclasses import replace

from protocol.chunks import CHUNK_BYTES
from protocol.context import Context
from protocol.effects import CheckHeld, Index, Publication, Publish
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.events import Follow, HeldChecked, Published
from protocol.links.tables import forget_oldest
from protocol.names import is_composite, publishable
from protocol.replication.path_rule import ANOTHER_NODE
from protocol.replication.policy import Policy, is_snapshot
from protocol.replication.user_files import IN_ROOT_MARK, PUT_FROM_ROOT_MARK, was_rescued
from protocol.retention.versions.conflicts import continues
from protocol.retention.versions.deletion import Deletions, is_root_peers_file
from protocol.retention.versions.lineage import PAGES, is_per_node_file, is_small_database
from protocol.retention.versions.removals import names_removed, standing_of
from protocol.transfers.inbound_state import Incoming
from protocol.values import (
    NO_DIGEST,
    ROTATED_MARK,
    Batch,
    Digest,
    NodeId,
    Place,
    Record,
    RecordKey,
    Rows,
    State,
    digests_of,
    text_in,
)

PUBLISH_COUNT = 1_000  # own artifacts published together, with one sync of the file system
FOUND = 0  # the `op` of a `Published` that answers no `Publish`: the inventory found these copies on the disk
COPY_AGAIN_MS = 60_000  # after a borrowed part could not be copied; longer than a sender waits between offers
OCCUPIED_MS = 10_000  # until a path is tried again; retention drops the older versions meanwhile
REPAIRS_MAX = 50_000  # damaged files that are remembered; the copies of earlier ones are stored privately


class Publications:
    """Moves artifacts to their final paths, records them in the manifest, and notifies their transfers."""

    def __init__(
        self,
        ctx: Context,
        policy: Policy,
        deletions: Deletions,
        tell: Callable[[Rows, Collection[NodeId]], None],
        finish: Callable[[Incoming], None],
        own_published: Callable[[Record], None],
        replaced_by: Callable[[Record, Place], list[Place]],
    ) -> None:
        """`tell(rows, nodes)` gossips committed rows, skipping `nodes`, which get those rows in a receipt.

        `finish` gets each transfer whose artifacts are all committed, so that its receipt may be sent.
        `own_published` gets each artifact accepted here that has reached its final path.
        """
        self.ctx = ctx
        self.policy = policy
        self.deletions = deletions
        self._tell = tell
        self._finish = finish
        self._own_published = own_published
        self.replaced_by = replaced_by  # see relocation.py
        self._publishing: dict[int, Incoming | None] = {}
        self._taking: dict[int, tuple[Publication, ...]] = {}  # in flight; they may displace older versions
        self._paths: dict[int, frozenset[str | None]] = {}  # their paths, computed on demand
        self._unrecorded: list[Published] = []  # published while commits fail; offers are refused meanwhile
        self._followed: dict[RecordKey, tuple[list[int], str]] = {}  # the waiting `Follow` requests, and their path
        self._repairs: dict[RecordKey, None] = {}  # own files that the disk damaged and that are fetched again
        self._copy_again_ms: dict[Digest, int] = {}  # for each borrowed part whose copy has just failed
        self._occupied_until_ms: dict[str, int] = {}  # the paths that a publication has just failed to take
        self._op = 0
        self._settled: list[Record] = []

    def tell(self, rows: Rows) -> None:
        self._tell(rows, ())

    def is_under_way(self, incoming: Incoming) -> bool:
        """Whether a transfer's artifacts are being published."""
        return any(x is incoming for x in self._publishing.values())

    def publish(self, records: list[Record], incoming: Incoming | None = None) -> None:
        """Publish verified data at its final path. Older versions and unsafe names go into `.spore/versions/`.

        An uncommitted record is committed first, or after a crash its file would be ingested as a user's new version.
        """
        self._op = op = self._op + 1
        self._publishing[op] = incoming
        self.ctx.naming(op, records)
        self.ctx.catalog.expect([record.name for record in records])
        self._record_first(op, records, may_wait=True)

    def copy_privately(self, records: list[Record], source: Place | None = None) -> None:
        """Copy the local content of committed versions to `.spore/versions/`. See `Publication.source`."""
        self._op += 1
        self.ctx.naming(self._op, records)
        self.ctx.emit(Publish(self._op, tuple(Publication(record, None, source=source) for record in records)))

    def _record_first(self, op: int, records: list[Record], may_wait: bool) -> None:
        """Commit the records that the manifest lacks, then move their files into place.

        A small artifact often arrives while its record is being committed. Committing an empty batch waits for that.
        The snapshots of live files need no commit of their own: no scan finds their private files, so `_record` commits
        each record together with its location. A small database's plain file is updated earlier, and needs the record.
        """
        rows = Rows(tuple(record for record in records if self.ctx.catalog.record(record.key) is None))
        if all(map(_is_live_snapshot, rows.records)) and not any(map(is_small_database, rows.records)):
            self._name(op, records)
            return
        if may_wait and all(map(self.ctx.knows_record, rows.records)):

            def again(error: str = "") -> None:
                self._record_first(op, records, may_wait=False)

            self.ctx.commit(Batch(), again, again)
            return

        def done() -> None:
            self.tell(rows)
            self._name(op, records)

        failed = [(record, "its record could not be written") for record in records]
        self.ctx.commit(Batch(rows), done, lambda error: self.on_published(Published(op, (), tuple(failed))))

    def name_held(self, record: Record) -> None:
        """Create a record's file from identical content that this node already stores under another name.

        If only another node on the same shared root tracks that content, that node creates the file.
        """
        if self.ctx.excluded:
            return  # an excluded node publishes no replicas, even if a shared-root peer holds them
        self._drop_inherited_duplicate(record)
        if self.policy.is_own(record) and not self._has_outdated_path(record):
            return
        places = tuple(self.ctx.places(record.digest))  # includes uncommitted places
        if not places or self.ctx.is_naming(record) or self._has_occupied_path(record):
            return
        if self.lacks_name(record, places):
            self._create_or_index(record)
        elif self.ctx.host.nfs_group and len({place.path for place in places} & {*self.policy.paths(record)}) > 1:
            self.publish([record])  # two nodes have published it at once; this deletes the copy below `peers/`

    def _has_occupied_path(self, record: Record) -> bool:
        """Whether a file that the manifest does not list has just kept a version from its path."""
        if not self._occupied_until_ms:
            return False
        paths = self.policy.paths(record)
        path = self.policy.publication(record, paths).path
        if path is None:
            return False
        is_postponed = self.ctx.now_ms < self._occupied_until_ms.get(path, 0)
        return is_postponed and self.ctx.place(path) is None

    def _note_occupied_paths(self, event: Published) -> None:
        unnamed = {record.key for record, place in event.done if place.private}
        refused = [item.path for item in self._taking.get(event.op, ()) if item.path and item.record.key in unnamed]
        self._occupied_until_ms = self._postponed(self._occupied_until_ms, refused, OCCUPIED_MS)

    def _postponed[Key](self, deadlines_ms: dict[Key, int], keys: list[Key], delay_ms: int) -> dict[Key, int]:
        """Return the deadlines that have not passed, and a new one for each of `keys`."""
        now_ms = self.ctx.now_ms
        pending = {key: due_ms for key, due_ms in deadlines_ms.items() if now_ms < due_ms}
        return pending | dict.fromkeys(keys, now_ms + delay_ms)

    def _create_or_index(self, record: Record) -> None:
        """Publish a version, unless a root peer found it in our root. If that file is gone, a user has removed it."""
        is_original = self._is_root_peers_original(record) and not self.policy.replaces_file(record)
        holders = self.ctx.holders_in_store(record.digest)
        earlier_holders = {node for node in holders if node < self.ctx.node and node in self.policy.members.alive}
        is_left_to_holder = any(self._is_left_to(node, record) for node in earlier_holders)
        is_peers_task = is_left_to_holder and not self.policy.receives_for_store()
        if (is_original and self._is_left_to(record.origin, record)) or is_peers_task:
            self.ctx.emit(Index(record, self.policy.plain_path(record)))
        else:
            self.publish([record])

    def _is_left_to(self, node: NodeId, record: Record) -> bool:
        """Whether we rely on a node with our store id for a version's file.

        A machine that was made from an image of our disk has that id too, but never replaces our older replica.
        """
        if node == self.ctx.node or self.ctx.writers.shares_root(node, self.ctx.fleet):
            return True
        return not self._older_at_path(record)

    def _is_root_peers_original(self, record: Record) -> bool:
        is_root_peers = record.origin != self.ctx.node and self.policy.backlog.origin_store(record) == self.ctx.store
        return is_root_peers and IN_ROOT_MARK in record.meta

    def move_to_path(self, record: Record) -> None:
        """Publish a version that is below `peers/` again, if its path is empty or may be replaced by now."""
        if record.origin == self.ctx.node or self.policy.refusal(record) or self.ctx.is_naming(record):
            return
        match [self.ctx.place(path) for path in self.policy.paths(record)]:
            case [None, Place(digest=record.digest)]:
                root_peers = {*self.ctx.holders_in_store(record.digest)} - {self.ctx.node}
                for version in self.ctx.versions(record.name):  # an unlisted file can be neither used nor replaced
                    may_be_found_copy = version == record and root_peers
                    if may_be_found_copy or self._is_root_peers_original(version):
                        self.ctx.emit(Index(version, self.policy.plain_path(record)))
                self.publish([record])
            case [Place() as there, Place(digest=record.digest) as beside] if there.digest != record.digest:
                if self.lacks_name(record, (beside,)):  # the root peer that stored it may not list the older file
                    self.publish([record])

    def _drop_inherited_duplicate(self, record: Record) -> None:
        """Delete the replica of a predecessor's file once its kept copy or this machine's own file has the content."""
        name = record.conflict_of or record.name
        if record.origin != self.ctx.node or is_composite(name) or not is_per_node_file(self.ctx, name):
            return
        if not publishable(name, per_node=True):
            return
        path = self.ctx.fleet.path_of(name, record.origin, ANOTHER_NODE)
        places = {place.path: place for place in self.ctx.places(record.digest)}
        replica = places.pop(path, None)
        if replica is None or not replica.published or self.policy.wished_path(record) not in places:
            return
        sharers = self.ctx.catalog.sharers(record.digest)
        if not any(self.ctx.is_naming(each) or self.policy.wished_path(each) == path for each in sharers):
            self.forget((replica,), lambda: self.deletions.unlink_spare((replica,)))

    def copy_if_borrowed(self, record: Record) -> bool:
        """Copy a part that we have taken over to a file of our own, so that we can acknowledge it afterwards.

        An upload cannot replace this, because the sender of an inherited part may not have its content. Returns whether
        a copy is under way, which needs space and no recent failure.
        """
        if not (self.policy.is_borrowed_part(record) and self.policy.members.own.accepting):
            return False
        if self.ctx.now_ms < self._copy_again_ms.get(record.digest, 0):
            return False
        if not self.is_due(record):
            self.publish_later(record)
        return True

    def _has_outdated_path(self, own: Record) -> bool:
        """Whether the path of our own version has a removed version, or still an older replica after a failed write."""
        return self.policy.replaces_file(own) or (
            self._replaces_replica(own) and not self.policy.backlog.of(own.digest)
        )

    def expect_repair(self, record: Record) -> None:
        """Let the fetched copy of a damaged file take that file's path, even if a user wrote the file."""
        self._repairs[record.key] = None
        forget_oldest(self._repairs, REPAIRS_MAX)

    def follow(self, event: Follow) -> None:
        """Publish the newest version at its path, replacing the user's file there at the user's request."""
        record = self.ctx.live(event.name)
        path = self.policy.restored_path(record) if record else None
        if record is None or path is None or self.ctx.excluded:
            why = Reason(Code.INVALID_REQUEST, f"{event.name} has no path in the root of this node")
            self.ctx.answer(event.request, why)
            return
        there = self.ctx.place(path)
        follows = () if there is None else (replace(there, published=True),)

        def done() -> None:
            waiting, _ = self._followed.get(record.key, ([], ""))
            self._followed[record.key] = ([*waiting, event.request], path)
            self.publish([record])

        def failed(error: str) -> None:
            self.ctx.answer(event.request, Reason(code_in(error, Code.IO_ERROR), error))

        self.ctx.commit(Batch(places=follows), done, failed)

    def _answer_followed(self, event: Published) -> None:
        ended = [(record, place.path, "") for record, place in event.done]
        for record, path, why in [*ended, *((record, "", why) for record, why in event.failed)]:
            requests, wished = self._followed.pop(record.key, ([], ""))
            if requests:
                self._drop_inherited_duplicate(record)
            for request in requests:
                in_the_way = Reason(Code.CONFLICT, f"cannot replace {wished}: another program has just written it")
                error = Reason(code_in(why, Code.IO_ERROR), why) or in_the_way
                self.ctx.answer(request, NO_REASON if path == wished else error, record)

    def _name(self, op: int, records: list[Record]) -> None:
        received = self._publishing.get(op) is not None
        wished = [self._allowed_paths(record, received) for record in records]
        self.ctx.catalog.expect(paths=[path for paths in wished for path in paths])
        items = tuple(map(self.policy.publication, records, wished, strict=True))
        if not received:
            items = tuple(replace(item, spare=True) if self._is_spare(item.record) else item for item in items)
        items = tuple(replace(item, returns=True) if self._returns(item.record) else item for item in items)
        self._taking[op] = items
        self.ctx.emit(Publish(op, items))

    def _returns(self, record: Record) -> bool:
        """Whether a version goes to its path although a user may have deleted or replaced the same content there."""
        if self.policy.cleanups.has_ended_for(record) or self.policy.reclaims_path(record):
            return True
        if record.kind in self.policy.windows.limited and not self.policy.was_written_here(record):
            return True  # a root peer, or this node after a crash, may have taken a displacement for a user's deletion
        kind = self.ctx.kind(record.name)
        there = self._file_at_path(record) if kind is not None and kind.handover else None
        return there is not None and there.digest not in (NO_DIGEST, record.digest)  # another writer has rolled back

    def _is_spare(self, record: Record) -> bool:
        """Whether a large local artifact is durable, and its private copy has no purpose once it is published."""
        if record.size <= CHUNK_BYTES or record.origin != self.ctx.node or self.policy.backlog.of(record.digest):
            return False
        alone = all(other.key == record.key for other in self.ctx.catalog.sharers(record.digest))
        return alone and not is_snapshot(self.ctx.kind(record.name), record)

    def _allowed_paths(self, record: Record, received: bool) -> list[str]:
        """Return the paths where a version may be written, omitting its own path if a user may have deleted it there.

        That applies in the store where the version was written, if a peer sends it back or it was put from that path.
        The exceptions are a damaged file, a version that replaces a removed one or a replica, and `spore get --here`.
        An excluded node writes only private files, and so does one that has received a version after its deletion.
        """
        if self.ctx.excluded or (received and self.ctx.deleted(record)):
            return []
        paths = self.policy.paths(self._ranked_for_path(record) if received else record)
        if self.policy.is_inherited(record):
            return [self._followed[record.key][1]] if record.key in self._followed else paths
        is_repair = self._repairs.pop(record.key, True) is None
        if is_repair or record.key in self._followed or not (received or PUT_FROM_ROOT_MARK in record.meta):
            return paths
        if self.policy.backlog.origin_store(record) != self.ctx.store or names_removed(record):
            return paths
        if self._replaces_replica(record) or not self._is_left_to(record.origin, record):
            return paths
        if IN_ROOT_MARK in record.meta and PUT_FROM_ROOT_MARK not in record.meta:
            return []  # programs that search the root would find the deleted file below `peers/`
        return [path for path in paths if path != self.policy.wished_path(record)]

    def _ranked_for_path(self, record: Record) -> Record:
        """Rank a large version as its name's newest, if we await its writer's newer ones and have none of them.

        A name that is saved faster than it is sent has a newer version whenever one arrives.
        """
        versions = standing_of(self.ctx, record.name) if record.size > CHUNK_BYTES else []
        if record not in versions[1:] or self.policy.was_cleaned_up(record):
            return record
        for newer in versions[: versions.index(record)]:
            if self.ctx.holds(newer.digest) or self.ctx.is_naming(newer) or not continues(self.ctx, newer, record):
                return record
        return replace(record, hlc=versions[0].hlc) if self.policy.places_here(versions[0]) else record

    def _replaces_replica(self, record: Record) -> bool:
        """Whether a version's path holds a replica of an older version, so no user deleted it there.

        The file of a hook's put counts as a replica on its origin too.
        """
        older = self._older_at_path(record)
        return any(version.origin != record.origin or ROTATED_MARK in version.meta for version in older)

    def _file_at_path(self, record: Record) -> Place | None:
        """Return the file that will be at a version's path once the commits in flight are done."""
        path = self.policy.wished_path(record)
        return self.ctx.place(path) if path else None

    def _older_at_path(self, record: Record) -> list[Record]:
        """Return the older versions that have the content of the replica at a version's path."""
        there = self._file_at_path(record)
        if there is None or not there.published:
            return []
        return [v for v in self.ctx.versions(record.name) if v.order < record.order and v.digest == there.digest]

    def lacks_name(self, record: Record, places: tuple[Place, ...]) -> bool:
        """Whether content that is stored in the files `places` still needs a file at one of this record's paths.

        That includes content below `peers/` if the file at the preferred path has turned out to be a replica.
        """
        paths = self.policy.paths(record)
        taken = [path for path in paths if any(place.path == path for place in places)]
        if taken[:1] == paths[:1]:
            return False
        if was_rescued(paths, places) and not self._returns(record):
            return False
        path = self.policy.publication(record, paths).path
        return path is not None and (not taken or (path not in taken and self.ctx.catalog.place(path) is not None))

    def is_behind_older_file(self, record: Record) -> bool:
        """Whether a put that is not durable must be published now, because programs would read an older version.

        Any other put waits until it is durable: its private copy can then become the file, which saves a copy.
        """
        if IN_ROOT_MARK in record.meta or PUT_FROM_ROOT_MARK in record.meta or self.ctx.excluded:
            return False
        if is_composite(record.name) or not self.policy.is_own(record) or not self.policy.backlog.is_unsent(record):
            return False
        there = self._file_at_path(record)
        if there is None or there.digest == record.digest or self.is_taking(there.path) or self.is_due(record):
            return False
        return self.policy.publication(record, [there.path]).path is not None

    def publish_later(self, record: Record) -> None:
        """Queue a local artifact to be moved to its final path, in one batch at the end of the current event."""
        self._settled.append(record)

    def is_due(self, record: Record) -> bool:
        """Whether a record is being published, or will be at the end of this event."""
        return self.ctx.is_naming(record) or record in self._settled

    def publish_settled(self) -> None:
        while self._settled:
            batch, self._settled = self._settled[:PUBLISH_COUNT], self._settled[PUBLISH_COUNT:]
            self.publish(batch)

    def on_published(self, event: Published) -> None:
        """Record in the manifest the files that have reached their final paths, and only then tell peers."""
        if event.op == FOUND:
            self._record_found(event.done)
            return
        incoming = self._publishing.pop(event.op, None)
        if incoming is not None:
            incoming.failed += [(record.digest, why) for record, why in event.failed]
        for record, why in event.failed:
            self.ctx.report("warning", "not_published", f"could not move {record.name} to its final path: {why}")
        # The root peer's file may be damaged, so offers of these parts are treated like any other for a while.
        if uncopied := [record.digest for record, _ in event.failed if self.policy.is_borrowed_part(record)]:
            self._copy_again_ms = self._postponed(self._copy_again_ms, uncopied, COPY_AGAIN_MS)
        self._note_occupied_paths(event)
        self._record(event, incoming)

    def _record_found(self, found: tuple[tuple[Record, Place], ...]) -> None:
        """Commit verified copies that the manifest did not list. Skip those whose path or record changed meanwhile."""
        current = [(record, place) for record, place in found if self.ctx.knows_record(record)]
        new = [(record, place) for record, place in current if self.ctx.place(place.path) is None]
        digests = dict.fromkeys(place.digest for record, place in new if record.state is State.LIVE)
        unstated = [digest for digest in digests if not (self.ctx.excluded or self.ctx.holds(digest))]
        rows = Rows(holdings=self.ctx.announcements(unstated))
        self.ctx.commit(Batch(rows, tuple(place for _, place in new)), lambda: self.tell(rows))

    def _record(self, event: Published, incoming: Incoming | None, is_late: bool = False) -> None:
        """Commit published files. If that `is_late`, a user may have replaced them, so their fallback copies stay."""
        places = [self._marked(record, place) for record, place in event.done]
        places += [place for _, place in event.moved]
        records = [record for record, _ in event.done]
        stated = [] if self.ctx.excluded else [record.digest for record in records] + self._adopted(event)
        holdings = self.ctx.announcements(dict.fromkeys(stated))
        holdings += self.ctx.retractions(self._displaced(event))
        rows = Rows(tuple(filter(self._needs_commit, records)), holdings)
        batch = Batch(rows, tuple(places), forget_places=_left(event.moved, places))
        ended = records + [record for record, _ in event.failed]
        left_over = self._left_over(event)

        def done() -> None:
            items = self._taking.pop(event.op, ())
            self._paths.pop(event.op, None)
            self.ctx.named(event.op)
            self._committed(rows, ended, incoming)
            self._answer_followed(event)
            self._drop_left_over(left_over)
            if not is_late:
                self._clear_beside(items, event)

        self.ctx.commit(batch, done, lambda error: self._uncommitted(event, incoming, error))

    def _needs_commit(self, record: Record) -> bool:
        """Whether a published file's record must be committed with its location.

        A record that was dropped meanwhile is committed again, so that retention finds its file and deletes both.
        """
        if record.key in self.deletions.dropping or not self.ctx.knows_record(record):
            return True
        # The commit in flight may fail.
        return _is_live_snapshot(record) and self.ctx.catalog.record(record.key) is None

    def _marked(self, record: Record, place: Place) -> Place:
        published = self._is_for_others(record, place)
        return place if place.published == published else replace(place, published=published)

    def _is_for_others(self, record: Record, place: Place) -> bool:
        """Whether a published file is a replica, as opposed to a file that counts as the user's own from now on."""
        if is_per_node_file(self.ctx, record.name) and self.ctx.fleet.is_for_replicas(place.path):
            return True  # also the file of a predecessor with our name
        if place.private and self.policy.is_inherited(record):
            return True
        own = record.origin == self.ctx.node
        if is_per_node_file(self.ctx, record.name) and not place.private:
            is_predecessors = self.policy.is_inherited(record)
        else:
            is_predecessors = self.policy.lineages.is_from_predecessor(record)  # also if our role does not want it
        is_delivered = is_predecessors and record.key not in self._followed
        if own and ROTATED_MARK not in record.meta and not is_delivered:
            return False
        before = self.ctx.place(place.path)
        if before is None or before.published:
            return True
        is_found_copy = before.digest == place.digest and not place.private
        return not (own or names_removed(record) or is_found_copy)

    def _left_over(self, event: Published) -> tuple[Place, ...]:
        """Return the files that were moved aside to free a path and that no version references.

        On a shared root none is returned: an unknown file may be a peer's newer version, and that peer tracks it.
        """
        if self.ctx.host.nfs_group:
            return ()
        return tuple(place for _, place in event.moved if not self.ctx.catalog.sharers(place.digest))

    def is_moving(self, digest: Digest) -> bool:
        """Whether a file with this digest is being displaced or removed, so that its spooled copy must be kept."""
        places = self.ctx.catalog.places(digest) if self._taking else ()
        return self.deletions.has_vacating_file(digest) or any(self.is_taking(place.path) for place in places)

    def is_taking(self, path: str) -> bool:
        """Whether a running publication may write to a path."""
        return any(path in self._paths_of(op) for op in self._taking)

    def _paths_of(self, op: int) -> frozenset[str | None]:
        if op not in self._paths:
            self._paths[op] = frozenset(path for item in self._taking[op] for path in (item.path, item.beside))
        return self._paths[op]

    def _adopted(self, event: Published) -> list[Digest]:
        """Return the digests of displaced files that only another node on our shared root had announced as stored."""
        digests = [place.digest for _, place in event.moved if self.ctx.catalog.sharers(place.digest)]
        return [digest for digest in digests if not self.ctx.has_stated(digest)]

    def _displaced(self, event: Published) -> list[Digest]:
        """Return the digests that the manifest listed only at an overwritten path, and that were not moved aside.

        Either a crash came between the last rename there and its commit, or a user deleted the file.
        """
        made_space = {place.digest for _, place in event.moved}
        before = [self.ctx.place(place.path) for _, place in event.done]
        pairs = [(old, new) for old, (_, new) in zip(before, event.done, strict=True) if old is not None]
        gone = [old for old, new in pairs if old.digest != new.digest and old.digest not in made_space]
        lost = [old.digest for old in gone if all(p.path == old.path for p in self.ctx.places(old.digest))]
        return [digest for digest in dict.fromkeys(lost) if self.ctx.is_listed(digest)]

    def announce_if_intact(self, digest: Digest) -> None:
        """Check a file that the manifest lists without a holding, and announce it if it is intact.

        The file comes from a WAL entry, was moved aside before its record arrived, was retracted by a node on our
        shared root, or was announced under a former store id. The manifest and the WAL outlive a lost root, so
        neither proves that the file exists.
        """
        if self._is_unannounced(digest):
            self.ctx.emit(CheckHeld(self.ctx.node, (digest,), (digest,)))

    def on_held_checked(self, event: HeldChecked) -> None:
        """Announce the intact files, except those that were announced or deleted during the check."""
        rows = Rows(holdings=self.ctx.announcements(filter(self._is_unannounced, event.held)))
        if rows:
            self.ctx.commit_and_tell(rows, self.tell)

    def _is_unannounced(self, digest: Digest) -> bool:
        """Whether the manifest lists a file with this digest that this node should announce and has not."""
        if self.ctx.excluded or self.ctx.states(digest):
            return False
        places = self.ctx.places(digest)
        if any(place.private for place in places):
            return True
        return bool(places) and self.ctx.stated_only_in_former_store(digest)

    def _drop_left_over(self, places: tuple[Place, ...]) -> None:
        """Delete displaced files that no version references, and tell peers. No other cleanup would find them."""
        if not places:
            return
        digests = digests_of(places)
        rows = Rows(holdings=self.ctx.retractions(filter(self.ctx.has_stated, digests)))

        def done() -> None:
            self.tell(rows)
            self.deletions.unlink_unreferenced(places)

        self.ctx.commit(Batch(rows, forget_places=tuple(place.path for place in places)), done)

    def _clear_beside(self, items: tuple[Publication, ...], event: Published) -> None:
        """Delete the copies below `peers/` or `.spore/removed/` of versions that are now at their preferred path."""
        named = {(record.key, place.path) for record, place in event.done}
        paths = [(item, item.beside) for item in items if item.beside and (item.record.key, item.path) in named]
        found = [(self.ctx.place(beside), item.record.digest) for item, beside in paths]
        twice = tuple(place for place, digest in found if place is not None and place.digest == digest)
        for item in items:
            if item.returns and item.path and (item.record.key, item.path) in named:
                twice += tuple(p for p in self.ctx.places(item.record.digest) if was_rescued([item.path], [p]))
        twice += tuple(place for record, published in event.done for place in self.replaced_by(record, published))
        twice += tuple(place for record, published in event.done for place in self._kept_meanwhile(record, published))
        if twice:
            self.forget(twice, lambda: self.deletions.unlink_spare(twice))

    def _kept_meanwhile(self, record: Record, published: Place) -> list[Place]:
        """Return the private copies of a displaced replica that is back at its path."""
        if published.private or record.kind not in self.policy.windows.limited or self.policy.was_written_here(record):
            return []
        if self.is_moving(record.digest) or self.ctx.catalog.sharers(record.digest) != (record,):
            return []
        private = (place for place in self.ctx.places(record.digest) if place.private and place.published)
        return [place for place in private if not is_root_peers_file(self.policy.members, place)]

    def forget(self, places: tuple[Place, ...], then: Callable[[], None]) -> None:
        """Remove files from the manifest. If one was the last with its digest, tell peers that the copy is gone.

        The file that was expected to remain may be deleted concurrently, by a step that relied on these files.
        """
        paths = dict.fromkeys(place.path for place in places)
        stated = [digest for digest in digests_of(places) if self.ctx.states(digest)]
        last = [digest for digest in stated if all(place.path in paths for place in self.ctx.places(digest))]
        rows = Rows(holdings=self.ctx.retractions(last))

        def done() -> None:
            self.tell(rows)
            then()

        self.ctx.commit(Batch(rows, forget_places=tuple(paths)), done)

    def _committed(self, rows: Rows, ended: list[Record], incoming: Incoming | None) -> None:
        in_receipt = incoming is not None and not rows.records and all(holding.present for holding in rows.holdings)
        self._tell(rows, (incoming.peer,) if incoming is not None and in_receipt else ())
        if incoming is not None:
            incoming.holdings += [holding for holding in rows.holdings if holding.present]
            self._finish(incoming)
        for record in ended if incoming is None else ():
            self._own_published(record)

    def _uncommitted(self, event: Published, incoming: Incoming | None, error: str) -> None:
        """Report a failed manifest commit to the sender. The files are already in place, so the commit is retried."""
        self.ctx.report("error", "commit_failed", f"could not record stored files in the manifest: {error}; retrying")
        self._unrecorded.append(event)
        if incoming is not None:
            self._finish(incoming)

    def record_the_rest(self) -> None:
        """Retry the commits of published files, now that the manifest accepts writes again."""
        events, self._unrecorded = self._unrecorded, []
        for event in events:
            self._record(event, None, is_late=True)


def _is_live_snapshot(record: Record) -> bool:
    return is_composite(record.name) and bool(text_in(record.meta, PAGES))


def _left(moved: tuple[tuple[str, Place], ...], places: list[Place]) -> tuple[str, ...]:
    """Return the paths that files were moved away from and that no new file occupies."""
    taken = {place.path for place in places}
    return tuple(path for path, _ in moved if path not in taken)
