"""Makes the paths in our root follow from our names, by the rule in `replication.path_rule`.

Retention reports each dropped version at once. The sweep reports the tombstones, and the agent's delivery check reports
any other difference. If another name needs the content of a file that must leave, a private copy is made first.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import islice

from protocol.effects import Index
from protocol.events import ReviewPaths
from protocol.names import InvalidNameError, beside_path, is_held
from protocol.replication import path_rule
from protocol.retention.space.eviction import Eviction
from protocol.retention.versions.deletion import is_root_peers_file
from protocol.retention.versions.removals import standing_of
from protocol.retention.versions.rules import Retention
from protocol.streams.view import StreamView
from protocol.transfers.inbound import Inbound
from protocol.values import DELETED_BYTES, NO_DIGEST, Batch, Digest, Holding, Place, Record, State, text_in

WAITING_MAX = 50_000  # the delivery check finds the rest
CHECKS_PER_TICK = 500  # as many as retention drops


@dataclass(slots=True)
class _Removal:
    place: Place
    version: Record  # the one that the file had under this path
    was_copied: bool = False  # a private copy was attempted


class ReplicaPaths:
    """Removes the files that no name claims, and creates the paths that wanted names lack."""

    def __init__(self, streams: StreamView, inbound: Inbound, retention: Retention, eviction: Eviction) -> None:
        self.ctx = inbound.ctx
        self.streams = streams
        self.inbound = inbound
        self.retention = retention
        self.eviction = eviction
        self.policy = inbound.policy
        self.publications = inbound.publications
        self.deletions = retention.deletions
        self._waiting: dict[str, _Removal] = {}  # by path
        self._shared: dict[Digest, bool] = {}  # examined during this tick, and whether it was announced again since
        self._postponed: dict[str, None] = {}  # the names to review again on the next tick

    # --- the rule ---

    def is_claimed(self, place: Place) -> bool:
        """Whether a file belongs at its path."""
        if place.private or place.digest == NO_DIGEST:
            return True
        claims = [each for each in path_rule.claims(self.ctx, place) if not self._is_needless_fallback(place, each)]
        return not all(self.policy.windows.displaces_file(each, place) for each in claims)

    def _is_needless_fallback(self, place: Place, version: Record) -> bool:
        """Whether a replica is below `peers/`, although the name's own path now has the newest version."""
        if not place.published or place.path != beside_path(version.name):
            return False
        for newest in standing_of(self.ctx, version.name)[:1]:
            path = self.policy.wished_path(newest)
            there = self.ctx.catalog.place(path) if path and path != place.path else None
            return there is not None and there.digest == newest.digest
        return False

    def keeps_path(self, version: Record, newest: Record) -> bool:
        """Whether a superseded replica keeps its path until the newest version replaces it. That needs the space.

        A replica that a user has touched needs its version too: without that, the newest one could not replace it.
        """
        if version.digest == newest.digest or not self.policy.wants(newest) or self.eviction.is_short():
            return False
        if self.policy.refusal(newest) or self.policy.was_written_here(newest) or self.ctx.holds(newest.digest):
            return False
        places = filter(None, map(self.ctx.place, self.policy.paths(newest)))
        return any(place.digest == version.digest and self.policy.is_copy(place, newest) for place in places)

    def extra_version(self, place: Place) -> Record | None:
        """Return the dropped or displaced version in a file that must leave its path, or None if the file stays."""
        if not self.retention.has_started() or self.is_claimed(place):
            return None
        if displaced := path_rule.claims(self.ctx, place):
            return displaced[0]
        version = path_rule.former_version(self.ctx, place)
        if version is None and self.is_unexplained(place):
            return path_rule.expired_version(self.ctx, place)
        return version

    def is_unexplained(self, place: Place) -> bool:
        """Whether no name accounts for a replica, although this node has its peers' rows and their hosts file."""
        if not place.is_visible_replica or path_rule.records_at(self.ctx, place.path):
            return False
        return self.streams.is_up_to_date() and self.streams.members.policies_agree()

    # --- events ---

    def on_review(self, event: ReviewPaths) -> None:
        for name in event.names:
            self.review(name)

    def review(self, name: str) -> None:
        """Apply the rule to all paths of a name."""
        self._look_for_unlisted(name)
        for place in path_rule.files_of(self.ctx, name):
            if version := self.extra_version(place):
                self.remove(place, version)
        for newest in standing_of(self.ctx, name)[:1]:
            if self.ctx.is_naming(newest):  # it may be on its way to the fallback path
                self._postponed[name] = None
            self.publications.move_to_path(newest)
            if self.policy.wants(newest):
                self.inbound.consider(newest, waited=True)

    def _look_for_unlisted(self, name: str) -> None:
        """Index a deleted version's replica that a root peer stored while we were down, if that peer is down now."""
        versions = self.ctx.versions(name) if self.ctx.host.nfs_group else ()
        for version in versions:  # newest first
            if version.state is State.DELETED:
                self._index_deleted(version)
            elif self.policy.wants(version) or self.ctx.is_naming(version):
                return  # its publication replaces that replica

    def _index_deleted(self, tombstone: Record) -> None:
        ctx = self.ctx
        if tombstone.deleted_version is None:
            return
        _, origin = tombstone.deleted_version
        try:
            deleted = replace(tombstone, digest=bytes.fromhex(text_in(tombstone.meta, DELETED_BYTES)))
            path = ctx.fleet.path_of(tombstone.name, origin, path_rule.ANOTHER_NODE)
        except ValueError, InvalidNameError:
            return
        holders = set(ctx.holders_in_store(deleted.digest))
        if holders - {ctx.node, *self.streams.members.root_peers()} and ctx.place(path) is None:
            ctx.emit(Index(deleted, path))

    def remove(self, place: Place, version: Record) -> None:
        """Take a dropped version's file from its path, unless a name claims the file by then."""
        if place.path not in self._waiting and len(self._waiting) < WAITING_MAX:
            self._advance(_Removal(place, version))

    def on_withdrawn(self, place: Place) -> None:
        """Fill a path that we have emptied. Its name may have been written again while the file was being unlinked."""
        if not self.deletions.end_vacating(place):
            return
        versions = (record for record in path_rule.records_at(self.ctx, place.path) if record.state is State.LIVE)
        if names := tuple(dict.fromkeys(version.name for version in versions)):
            self.ctx.commit(Batch(), lambda: self.on_review(ReviewPaths(names)))

    def on_holdings(self, holdings: Iterable[Holding]) -> None:
        """Give the other names of newly stored content their paths. Each of them announces that content again."""
        for holding in holdings:
            if holding.node == self.ctx.node and holding.present:
                self._review_sharers(holding.digest)

    def _review_sharers(self, digest: Digest) -> None:
        """Examine the names of some content, at most once per tick."""
        if digest in self._shared:
            self._shared[digest] = True
            return
        sharers = self.ctx.catalog.sharers(digest)
        if len(sharers) < 2:
            return
        self._shared[digest] = False
        for record in sharers:
            self.retention.committed(record)
            if self.policy.wants(record):
                self.inbound.consider(record)

    def tick(self) -> None:
        postponed = [digest for digest, is_due in self._shared.items() if is_due]
        self._shared.clear()
        for digest in postponed:
            self._review_sharers(digest)
        names = tuple(self._postponed)
        self._postponed.clear()
        self.on_review(ReviewPaths(names))
        for path in list(islice(self._waiting, CHECKS_PER_TICK)):
            self._advance(self._waiting.pop(path))

    # --- removing a file ---

    def _advance(self, removal: _Removal) -> None:
        """Unlink the file, copy its content first, or wait. A removal that fails begins again at the next review."""
        place = removal.place
        if (
            self.ctx.place(place.path) != place
            or self.is_claimed(place)
            or self.policy.is_left_to_root_peer(place.digest)
        ):
            return
        if self.publications.is_taking(place.path):
            self._waiting[place.path] = removal
        elif self._has_other_file(place) or not self.deletions.is_referenced(place.digest):
            self.deletions.vacate(place, removal.version)
        else:
            self._keep_content(removal)

    def _keep_content(self, removal: _Removal) -> None:
        """Make a private copy of a file, once no other name of its content is being published or dropped."""
        place = removal.place
        sharers = self.ctx.catalog.sharers(place.digest)
        is_busy = not sharers or any(self.ctx.is_naming(each) or self.retention.has_dropped(each) for each in sharers)
        if removal.was_copied and not is_busy:
            return  # the copy has failed
        self._waiting[place.path] = removal
        self.deletions.begin_vacating(place)
        if not is_busy:
            removal.was_copied = True
            self.publications.copy_privately([sharers[0]], source=place)

    def _has_other_file(self, place: Place) -> bool:
        """Whether a committed file that will stay has the same content."""
        for other in self.ctx.catalog.places(place.digest):
            if other.path == place.path or self.deletions.is_vacating(other):
                continue
            is_borrowed = is_held(other.path) or is_root_peers_file(self.streams.members, other)
            if not is_borrowed and self.ctx.place(other.path) == other and self.is_claimed(other):
                return True
        return False
