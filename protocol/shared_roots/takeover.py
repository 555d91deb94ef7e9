"""Takes over the copies of a shared-root peer that is down, and hands them back when it returns.

A copy counts while any node on its root is alive, but only its holder knows the private files in `.spore/`. The
*successor*, which is the first eligible live node in name order, therefore lists the private files of absent nodes. It
records each under its existing path and announces the copy as its own. Nothing is linked, moved or copied, so this
works on every file system, and the owner finds its files when it returns. The file of a dropped version stays for
at least a day, because the owner may need the same content for a version or a snapshot that it has not announced.

After a grace period, the successor also announces the published files that it has indexed, and retracts the copies for
which it has no file, so that they stop counting.
"""

from collections.abc import Iterable, Sequence

from protocol.effects import Index, ListPrivate
from protocol.events import Indexed, PrivateListed
from protocol.gossip.members import FIRST_DIALS_MS
from protocol.names import is_composite, is_folder_path, is_held
from protocol.retention.versions.deletion import owner_of
from protocol.transfers.publication import Publications
from protocol.values import Batch, Digest, Holding, NodeId, Place, Record, Rows, digests_of

LIST_MS_MIN, LIST_MS_MAX = 2_000, 600_000  # listings repeat with backoff: NFS caches directories, and records lag
FILES_PER_TICK = 500  # 30 ms of work
HASHING_MAX = 2  # files being hashed, which leaves threads for transfers
PUBLISHED_MS = 50_000  # longer than a restart, which would rewrite every holding, and shorter than the repair grace
MISSING_MS = 120_000  # a listing that begins this long after a death is newer than any NFS cache
UNRECORDED_MS = 24 * 3600 * 1000  # a file without a record is kept this long, because its record may still arrive
REMEMBERED_MAX = 100_000  # entries in each table; the rest waits for a later listing, or is not handed back


class Takeover:
    """Makes this node a holder of the copies that absent nodes left in our store."""

    def __init__(self, publications: Publications) -> None:
        self.publications, self.policy = publications, publications.policy
        self.ctx, self.members, self.backlog = self.policy.ctx, self.policy.members, self.policy.backlog
        self._known: dict[NodeId, None] = {}  # the other nodes that have or had our store
        self._absent: dict[NodeId, int] = {}  # those that we succeed, and since when
        self._due_ms = 0
        self._interval_ms = LIST_MS_MIN
        self._listing = False
        self._listed_ms = 0  # when the last listing began; 0 if it failed or was cut off
        self._found: list[Place] = []  # listed, and not examined yet
        self._unhashed: dict[str, Record] = {}  # by path
        self._hashing: dict[str, None] = {}
        self._rejected: dict[str, None] = {}  # paths that did not match their digest
        self._unrecorded: dict[Place, int] = {}  # files whose digest has no record, and since when
        self._published: dict[Digest, NodeId] = {}  # published files that we announce, and their absent holders

    def boot(self) -> None:
        rows = self.ctx.catalog.members()
        self._known = {row.node: None for row in rows if row.store == self.ctx.store and row.node != self.ctx.node}
        self._due_ms = self.ctx.now_ms + FIRST_DIALS_MS * bool(self._known)  # they may be up and not connected yet

    def tick(self) -> None:
        self._update_absent()
        if not self._absent:
            return
        page, self._found = self._found[:FILES_PER_TICK], self._found[FILES_PER_TICK:]
        self._examine(page)
        if not (self._listing or self._found) and self.ctx.now_ms >= self._due_ms:
            self._listing, self._listed_ms = True, self.ctx.now_ms
            self._due_ms = self.ctx.now_ms + self._interval_ms
            self._interval_ms = min(2 * self._interval_ms, LIST_MS_MAX)
            self.ctx.emit(ListPrivate(tuple(self._absent)))

    def absent_nodes(self) -> set[NodeId]:
        """Return the other nodes of our store that are not alive."""
        return self._known.keys() - self.members.root_peers()

    def _update_absent(self) -> None:
        present = self.members.root_peers()
        self._known |= dict.fromkeys(present)
        absent = [node for node in self._known if node not in present]
        if absent and not self._is_successor():
            absent = []
        if absent == list(self._absent):
            return
        self._absent = {node: self._absent.get(node, self.ctx.now_ms) for node in absent}
        self._found, self._unhashed, self._rejected, self._listed_ms = [], {}, {}, 0
        self._unrecorded = {place: since for place, since in self._unrecorded.items() if owner_of(place) in absent}
        self._list_soon()

    def _list_soon(self) -> None:
        self._interval_ms = LIST_MS_MIN
        if self._due_ms > self.ctx.now_ms + FIRST_DIALS_MS:
            self._due_ms = self.ctx.now_ms

    def _is_successor(self) -> bool:
        members = self.members
        rows = [members.own, *(members.alive[node] for node in members.root_peers())]
        able = (row.node for row in rows if not (row.excluded or row.failed))
        return self.ctx.scope is None and min(able, default="") == self.ctx.node

    # --- private files ---

    def on_listed(self, event: PrivateListed) -> None:
        self._listing = False
        if not event.complete:
            self._listed_ms = 0
        self._found = list(event.places[FILES_PER_TICK:])
        self._examine(event.places[:FILES_PER_TICK])

    def _examine(self, places: Sequence[Place]) -> None:
        """Take over, hash or delete listed files. A part is not read: only spore has ever had its file open."""
        digests = [place.digest for place in places]
        self.ctx.catalog.expect(digests=digests, paths=[place.path for place in places])
        taken = []
        for place in filter(self._is_abandoned, places):
            record = next(iter(self.ctx.catalog.sharers(place.digest)), None)
            if record is None:
                self._delete_if_dropped(place)
                continue
            self._unrecorded.pop(place, None)
            if self._is_served(place.digest):
                continue
            if not is_composite(record.name) or is_held(place.path) or is_folder_path(place.path):
                if place.path not in self._rejected and len(self._unhashed) < REMEMBERED_MAX:
                    self._unhashed[place.path] = record
            elif place.size == record.size:
                taken.append(place)
        self._take(taken)
        self._hash_next()

    def _is_abandoned(self, place: Place) -> bool:
        """Whether a file is an absent node's and not in our manifest. A name from before the sharing has no owner."""
        owner = owner_of(place)
        is_theirs = owner in self._absent if owner else self._has_absent_holder(place.digest)
        return is_theirs and self.ctx.place(place.path) is None

    def _has_absent_holder(self, digest: Digest) -> bool:
        return any(node in self._absent for node in self.ctx.holders_in_store(digest))

    def _is_served(self, digest: Digest) -> bool:
        return self.ctx.states(digest) or any(
            node in self.members.root_peers() for node in self.ctx.holders_in_store(digest)
        )

    def _hash_next(self) -> None:
        while self._unhashed and len(self._hashing) < HASHING_MAX:
            path, record = self._unhashed.popitem()
            if path not in self._hashing and not self._is_served(record.digest):
                self._hashing[path] = None
                self.ctx.emit(Index(record, path))

    def on_indexed(self, event: Indexed) -> None:
        """Take over a private file that was hashed, unless its owner has returned or its version was dropped."""
        self._hashing.pop(event.path, None)
        if event.place is None:
            if len(self._rejected) < REMEMBERED_MAX:
                self._rejected[event.path] = None
        elif self._is_abandoned(event.place):
            self._take([event.place])
        self._hash_next()

    def _take(self, places: Sequence[Place]) -> None:
        kept = tuple(place for place in places if self._stays(place.digest))
        self._announce(self.ctx.announcements(digests_of(kept)), kept)

    def _announce(self, holdings: Sequence[Holding], places: tuple[Place, ...] = ()) -> None:
        if holdings:
            rows = Rows(holdings=tuple(holdings))
            self.ctx.commit(Batch(rows, places), lambda: self.publications.tell(rows))

    def _delete_if_dropped(self, place: Place) -> None:
        """Delete a file whose version was dropped before we took it over.

        Without its owner's holding, the file may be an artifact that only the owner's WAL knows, so it stays.
        """
        announced = self._has_absent_holder(place.digest)
        if not announced or (place not in self._unrecorded and len(self._unrecorded) >= REMEMBERED_MAX):
            return
        if self.ctx.now_ms - self._unrecorded.setdefault(place, self.ctx.now_ms) >= UNRECORDED_MS:
            del self._unrecorded[place]
            self.publications.deletions.unlink_unreferenced((place,))

    # --- holdings ---

    def on_holdings(self, holdings: Iterable[Holding]) -> None:
        """Handle new holdings of other nodes in our store. A node that retracts a copy deletes its file."""
        for held in holdings:
            if not held.present:
                self._hand_back(held.digest, held.node)
            elif held.node in self._absent:
                self._list_soon()

    def on_scanned(self, page: Sequence[tuple[Record, tuple[Holding, ...]]]) -> None:
        """Reconcile the copies of other nodes in our store, as the sweep reads them."""
        store, node = self.ctx.store, self.ctx.node
        theirs = {h.key: h for _, holdings in page for h in holdings if h.store == store and h.node != node}
        self._known |= {held.node: None for held in theirs.values()}
        stated = {h.digest for _, holdings in page for h in holdings if h.node == node} if theirs else set()
        for held in theirs.values():
            if held.node in self.members.root_peers():
                if held.digest in stated and not self._is_needed(held.digest):
                    self._hand_back(held.digest, held.node)
            elif held.node in self._absent and held.digest not in stated:
                self._announce_or_retract(held)

    def _announce_or_retract(self, held: Holding) -> None:
        """Announce an absent node's copy if we have indexed its file, or retract it if no listing has shown one."""
        digest, since_ms = held.digest, self._absent[held.node]
        if self.ctx.now_ms - since_ms < PUBLISHED_MS or self._is_served(digest) or not self._stays(digest):
            return
        if self.ctx.places(digest):
            if len(self._published) < REMEMBERED_MAX:
                self._published[digest] = held.node
            self._announce([self.ctx.holding(digest, True)])
            return
        is_busy = self._listing or self._found or self._unhashed or self._hashing
        ours = self.ctx.catalog.holding(held._replace(node=self.ctx.node).key)
        if not is_busy and self._listed_ms - since_ms >= MISSING_MS and (ours is None or ours.seq < held.seq):
            seq = self.ctx.clock.stamp(self.ctx.now_ms, held.seq)
            self._announce([held._replace(node=self.ctx.node, seq=seq, present=False)])

    def _stays(self, digest: Digest) -> bool:
        """Whether a version that is not being dropped has this digest."""
        return any(r.key not in self.publications.deletions.dropping for r in self.ctx.catalog.sharers(digest))

    def _is_needed(self, digest: Digest) -> bool:
        """Whether we have promised a peer to keep this data, or are reading it for a replication or a publication."""
        is_read = bool(self.backlog.of(digest)) or any(map(self.ctx.is_naming, self.ctx.catalog.sharers(digest)))
        return is_read or digest in self.publications.deletions.promised

    def _hand_back(self, digest: Digest, owner: NodeId) -> None:
        """Stop holding a copy on behalf of `owner`, so that the owner may evict it again. No file is deleted."""
        places = self.ctx.places(digest)
        borrowed = tuple(place for place in places if owner_of(place) == owner)
        if borrowed:
            self.publications.forget(borrowed, lambda: None)
        elif self._published.get(digest) == owner:
            del self._published[digest]
            if self.ctx.states(digest) and not any(place.private for place in places):
                self._announce([self.ctx.holding(digest, False)])
