"""Maps digests to local paths, combining the manifest with changes that are not committed yet.

Between a publication and its commit, a scan could mistake the replica for a user's file. Publication therefore records
each location here first. A reader waits for `renames`, or it would find the file missing and withdraw the location.
"""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from protocol.multimap import Multimap
from protocol.retention.collector.snapshots import ManifestRows
from protocol.values import NO_DIGEST, Digest, Place, Record
from storage.blobstore.hooks import BlobStoreHooks
from storage.blobstore.own_removals import OwnRemovals
from storage.blobstore.safe_paths import StatSignature, looks_like, same_file
from storage.blobstore.under_way import UnderWay

RECENT_MAX = 16_384  # commits follow within a second; this covers ten seconds of publishing small files
REMOVED_SECONDS = 300.0  # a removed file's row and events are gone long before; a busy stream removes files all day


@dataclass(frozen=True, slots=True)
class BlobStoreLookups:
    """The blob store's access to the manifest and the WAL. Every function must be thread-safe.

    - `places_of`, `place_at`: committed locations.
    - `inline_of`: the content of a pending WAL entry.
    - `load_leaves`, `save_leaves`, `chunk_lists`: one chunk list, or all of them in packed form.
    - `versions_of`: the digests of a name's versions, newest first.
    - `is_recorded`: whether any record has a digest.
    - `numbered_near`: other names with a number between a given prefix and suffix.
    - `catalog`: all rows, for the collector.
    - `records_of`: the records of a name, newest first.
    """

    places_of: Callable[[Digest], tuple[Place, ...]]
    place_at: Callable[[str], Place | None]
    inline_of: Callable[[Digest], bytes | None]
    load_leaves: Callable[[Digest], Sequence[Digest] | None]
    save_leaves: Callable[[Digest, Sequence[Digest]], None]
    versions_of: Callable[[str], tuple[Digest, ...]]
    chunk_lists: Callable[[], Iterable[tuple[Digest, bytes]]]
    is_recorded: Callable[[Digest], bool]
    numbered_near: Callable[[str, str, str], Iterable[str]]
    catalog: ManifestRows | None
    records_of: Callable[[str], Sequence[Record]]


class Places:
    """The local paths of stored content: those in the manifest and those not yet committed. Thread-safe."""

    def __init__(
        self,
        lookups: BlobStoreLookups,
        hooks: BlobStoreHooks,
        prove: Callable[[Place], Place | None],
        release: Callable[[str], None],
        stays_replica: Callable[[Place, Place], bool],
    ) -> None:
        self.lookups = lookups
        self.hooks = hooks
        self._prove = prove  # hashes a file whose stat changed (revalidation.py)
        self._release = release  # removes the hard link of a replica (replica_links.py)
        self._stays_replica = stays_replica  # gets a replica's recorded and new locations (user_files.py)
        self._lock = threading.Lock()
        self._recent: OrderedDict[str, Place] = OrderedDict()
        self._by_digest: Multimap[Digest, Place] = Multimap()
        self._removed: OrderedDict[str, float] = OrderedDict()  # when spore removed each path, the oldest first
        self._linked: OrderedDict[str, None] = OrderedDict()  # paths that spore recently created
        self.own_removals = OwnRemovals()
        self.renames = UnderWay()  # paths whose new location is recorded, but whose file may not be in place yet
        self.derived: dict[str, Place] = {}  # directories that were assembled from snapshots; none counts as a copy

    def of(self, digest: Digest) -> tuple[Place, ...]:
        """Return a digest's locations, committed ones first. An uncommitted entry overrides a committed one."""
        committed = self.lookups.places_of(digest)
        with self._lock:
            current = [p for p in committed if self._recent.get(p.path, p).digest == digest]
            recent = {place.path: place for place in self._by_digest.get(digest)}
            kept = [recent.get(place.path, place) for place in current]
            paths = {place.path for place in kept}
            return (*kept, *(place for path, place in sorted(recent.items()) if path not in paths))

    def at(self, path: str) -> Place | None:
        with self._lock:
            recent = self._recent.get(path)
        return recent or self.lookups.place_at(path) or self.derived.get(path)

    def is_recent(self, path: str) -> bool:
        """Return whether a path has a location that may not be committed yet."""
        with self._lock:
            return path in self._recent

    def is_replica(self, place: Place) -> bool:
        """Return whether a file is a replica. The file of a local `put` is the user's own once it is committed."""
        committed = self.lookups.place_at(place.path) if place.published else None
        return committed.published if committed is not None and committed == place else place.published

    def is_in_folder(self, parts: Sequence[str]) -> bool:
        """Return whether a path is a directory artifact or is inside one."""
        return any(map(self.at, accumulate(f"{part}/" for part in parts)))

    def matching(self, path: str, stamp: StatSignature) -> Place | None:
        """Return a path's recorded location if the file is unchanged. It is hashed if only size and mtime match."""
        place = self.at(path)
        if place is None or same_file(place, stamp):
            return place
        return self._prove(place) if looks_like(place, stamp) and place.digest != NO_DIGEST else None

    def expect(self, paths: Collection[str]) -> None:
        """Announce private files that may have no record yet. After a power cut, they would be unknown content."""
        if paths:
            self.hooks.on_private(paths, True)

    def remember(self, place: Place) -> Place | None:
        """Record an uncommitted location. Return the uncommitted location that it replaces, if any."""
        if place.private:
            self.hooks.on_private([place.path], False)
        else:
            self.own_removals.discard(place.path)
        with self._lock:
            if not place.private:
                self._removed.pop(place.path, None)
            before = self._drop(place.path)
            self._recent[place.path] = place
            self._by_digest.add(place.digest, place)
            while len(self._recent) > RECENT_MAX:
                self._drop(next(iter(self._recent)))
        return before

    def update_stat(self, place: Place, now: Place) -> Place:
        """Record and report the new stat of verified content, unless the path has a newer location or a new write.

        Returns `now`, which is no longer a replica if a user has written it.
        """
        is_replica = self.is_replica(place) and self._stays_replica(place, now)
        now = replace(now, published=is_replica)
        if self.at(place.path) == place and not self.hooks.awaits_version(now):
            self.remember(now)
            self.hooks.on_recognised(place, now)
        return now

    def note_removal(self, path: str) -> None:
        """Note that spore is about to delete or move the file at a path."""
        now_seconds = time.monotonic()
        with self._lock:
            self._removed.pop(path, None)
            self._removed[path] = now_seconds
            while len(self._removed) > RECENT_MAX or now_seconds - next(iter(self._removed.values())) > REMOVED_SECONDS:
                self._removed.popitem(last=False)
        self.own_removals.add(path)
        self._release(path)

    def removed_by_spore(self, path: str) -> bool:
        """Return whether spore, and not a user, removed the file."""
        with self._lock:
            return path in self._removed

    def linked(self, path: str) -> None:
        """Note that spore is about to publish a file at an unused path."""
        with self._lock:
            self._linked[path] = None
            while len(self._linked) > RECENT_MAX:
                self._linked.popitem(last=False)

    def take_own_link(self, path: str) -> bool:
        """Return whether spore created this path since the last call, so that the watcher can ignore the event."""
        with self._lock:
            return self._linked.pop(path, True) is None

    def drop(self, path: str) -> None:
        with self._lock:
            self._drop(path)

    def forget(self, place: Place) -> None:
        """Drop an uncommitted location, unless a newer one has replaced it."""
        with self._lock:
            if self._recent.get(place.path) == place:
                self._drop(place.path)

    def _drop(self, path: str) -> Place | None:
        place = self._recent.pop(path, None)
        if place:
            self._by_digest.discard(place.digest, place)
        return place
