"""Where our own store has a digest: what the manifest says, and what this process did that is not committed yet.

Between a publication and the commit of its place there is a moment in which a scan could take our own file for a
user's. So publication tells this memory first, and whoever asks gets both.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from protocol.multimap import Multimap
from protocol.values import NO_DIGEST, Digest, Place
from storage.blobstore.safe_paths import Stamp, looks_like, same_file

RECENT_MAX = 16_384  # commits follow within a second; this many small files are ten seconds of publication


def _nothing(_asked: object) -> None:
    return None


@dataclass(frozen=True, slots=True)
class BlobStoreLookups:
    """What the depot asks of the manifest and the WAL. Called from any thread: the driver makes them safe for that.

    `places_of` and `place_at` read committed places; `inline_of` the bytes of a pending WAL entry; `load_leaves` and
    `save_leaves` keep chunk lists. `versions_of` gives the digests of a name's versions, the newest first,
    `chunk_lists` every chunk list there is, packed; `is_recorded` says whether a record has a digest; `numbered_near`
    gives other names that have a number between a beginning and an ending. The defaults know nothing: enough for tests
    of other things.
    """

    places_of: Callable[[Digest], tuple[Place, ...]] = lambda _digest: ()
    place_at: Callable[[str], Place | None] = lambda _path: None
    inline_of: Callable[[Digest], bytes | None] = _nothing
    load_leaves: Callable[[Digest], tuple[Digest, ...] | None] = _nothing
    save_leaves: Callable[[Digest, tuple[Digest, ...]], None] = lambda _digest, _leaves: None
    versions_of: Callable[[str], tuple[Digest, ...]] = lambda _name: ()
    chunk_lists: Callable[[], Iterable[tuple[Digest, bytes]]] = lambda: ()
    is_recorded: Callable[[Digest], bool] = lambda _digest: False
    numbered_near: Callable[[str, str, str], Iterable[str]] = lambda _name, _beginning, _ending: ()


class Places:
    """Committed and recent places. Thread-safe."""

    def __init__(self, lookups: BlobStoreLookups) -> None:
        self._lookups = lookups
        self._lock = threading.Lock()
        self._recent: OrderedDict[str, Place] = OrderedDict()
        self._by_digest: Multimap[Digest, Place] = Multimap()
        self._taken_away: OrderedDict[str, None] = OrderedDict()  # the latest paths
        self._linked: OrderedDict[str, None] = OrderedDict()  # likewise
        self.prove: Callable[[Place], Place | None] = _nothing  # whoever reads files says how (revalidation.py)
        self.release: Callable[[str], None] = _nothing  # removes the hard link of a replica (replica_links.py)

    def of(self, digest: Digest) -> tuple[Place, ...]:
        """Places of a digest: committed ones first. A recent word about a path replaces the committed one."""
        committed = self._lookups.places_of(digest)
        with self._lock:
            current = [p for p in committed if self._recent.get(p.path, p).digest == digest]
            recent = {place.path: place for place in self._by_digest.get(digest)}
            kept = [recent.get(place.path, place) for place in current]
            paths = {place.path for place in kept}
            return (*kept, *(place for path, place in sorted(recent.items()) if path not in paths))

    def at(self, path: str) -> Place | None:
        with self._lock:
            recent = self._recent.get(path)
        return recent or self._lookups.place_at(path)

    def is_in_folder(self, parts: Sequence[str]) -> bool:
        """Whether a path of these parts is a folder that is one artifact, or lies in one."""
        return any(self.at("/".join(parts[:count]) + "/") for count in range(1, len(parts) + 1))

    def is_version(self, name: str, digest: Digest) -> bool:
        """Whether these bytes are a version of a name, as far as the manifest knows."""
        return digest in self._lookups.versions_of(name)

    def is_recorded(self, digest: Digest) -> bool:
        """Whether these bytes are a version of anything, wherever they lie."""
        return self._lookups.is_recorded(digest)

    def standing(self, path: str, stamp: Stamp) -> Place | None:
        """The place of the file that stands at a path. One that only looks like it is read whole."""
        place = self.at(path)
        if place is None or same_file(place, stamp):
            return place
        return self.prove(place) if looks_like(place, stamp) and place.digest != NO_DIGEST else None

    def remember(self, place: Place) -> Place | None:
        """The last word about a path; returns the one it replaces, unless that one is committed (or there is none)."""
        with self._lock:
            before = self._recent.get(place.path)
            self._drop(place.path)
            self._recent[place.path] = place
            self._by_digest.add(place.digest, place)
            while len(self._recent) > RECENT_MAX:
                self._drop(next(iter(self._recent)))
        return before

    def taking_away(self, path: str) -> None:
        """We are about to remove the file at a path ourselves, or to move it aside."""
        with self._lock:
            _note(self._taken_away, path)
        self.release(path)

    def took_away(self, path: str) -> bool:
        """Whether its absence is our own doing: no user deleted it."""
        with self._lock:
            return path in self._taken_away

    def linked(self, path: str) -> None:
        """We have just given a file this name, where there was none."""
        with self._lock:
            _note(self._linked, path)

    def is_own_link(self, path: str) -> bool:
        """Whether we made this name since this was last asked of it: for whoever hears of all that happens there."""
        with self._lock:
            return self._linked.pop(path, True) is None

    def drop(self, path: str) -> None:
        with self._lock:
            self._drop(path)

    def _drop(self, path: str) -> None:
        place = self._recent.pop(path, None)
        if place:
            self._by_digest.discard(place.digest, place)


def _note(latest: OrderedDict[str, None], path: str) -> None:
    latest[path] = None
    while len(latest) > RECENT_MAX:
        latest.popitem(last=False)
