"""Records in which order a run first wrote its saves, and which of them it keeps rewriting.

A restored directory shows neither. The next attempt needs both to tell the run's progress from its start-up files, and
to recognize the path of a save that the trainer has since deleted (`protocol.runs.resuming`).
"""

import threading
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice

from node.base.files.stability import statuses_of
from node.capture.watch.evidence import role_of
from node.capture.watch.reads import FOLDERS_MAX, Access, Reads
from node.saves.inspection import has_writer
from node.saves.save_names import final_path
from protocol.runs.resuming import File, Role
from storage.snapshots.index import FirstWrite, Index
from storage.snapshots.listing import Listing

# Each index has the trail. A command that starts over repeats the first paths, so later ones add little.
FIRST_PATHS_MAX = 256
PATHS_MAX = 2 * FIRST_PATHS_MAX  # the further ones are rewritten files
PATH_LENGTH_MAX = 256
COUNTED_MAX = 10_000  # the paths whose writes are counted; a batch job may write millions


class Trail:
    """Belongs to the watch of one of an attempt's directories. `paths` is replaced, and never changed in place.

    Until it has its first paths, it follows the events too, because a trainer may rewrite or delete a file before any
    scan has seen it. `begin` and `record` block.
    """

    def __init__(self, root: str, globs: Sequence[str] = ()) -> None:
        self.root = root
        self.globs = globs
        self.paths: dict[str, FirstWrite] = {}
        self.repeated: set[str] = set()  # the paths that the last update has found written a second time
        self._lock = threading.Lock()
        self._events: Reads | None = None
        self._closes: Counter[str] = Counter()  # during this attempt
        self._listed_ns: dict[str, int] = {}  # the first modification time that was listed during this attempt

    def load(self, index: Index, has_saved_twice: bool) -> None:
        """Continue the trail of a snapshot. If that has none, the run may have rewritten any of its checkpoints."""
        assumed = {path: FirstWrite(saved_ns, has_saved_twice) for path, saved_ns in index.checkpoints.items()}
        self.paths = self.paths or index.trail or assumed

    def begin(self, files: Iterable[File]) -> None:
        """Count the writes of a command that begins with these files of the run, which are in their first order."""
        with self._lock:
            self._take_closed()
            self._closes.clear()
            self._listed_ns.clear()
            paths: dict[str, FirstWrite] = {}
            for file in files:
                path = file.path.removeprefix(f"{self.root}/")
                if path != file.path and (file.role is Role.SAVE or file.is_rewritten):
                    _add(paths, path, FirstWrite(file.first_ns, file.is_rewritten))
            self.paths = paths

    def record(self, listing: Listing, loaded: str | None = None) -> None:
        """Add the writes since the last update, and put the trail into the index. Runs in the watch's thread.

        If the command writes the file that it has `loaded`, the run keeps rewriting it, if only once per attempt.
        """
        with self._lock:
            paths = dict(self.paths)
            self.repeated = set()
            for path, first_ns in self._dated(self._take_closed()):
                self._note(paths, path, role_of(path, self.globs), FirstWrite(first_ns, self._closes[path] > 1))
            for path in listing.rewritten:
                self._note_listed(paths, listing, path)
                if path in paths and f"{self.root}/{path}" == loaded:
                    _add(paths, path, FirstWrite(0, is_rewritten=True))
            self.paths = listing.index.trail = paths
            if len(paths) >= FIRST_PATHS_MAX:
                self.close()
            elif self._events is None or self._events.is_blind:
                folders = [f"{self.root}/{folder}".rstrip("/") for folder in islice(listing.folders, FOLDERS_MAX)]
                self._events = Reads((), folders, [self.root])

    def close(self) -> None:
        """Stop following the events, without blocking."""
        if self._events is not None:
            self._events.close()

    def _take_closed(self) -> list[str]:
        """Count the finished writes since the last call, and return their paths in their first order."""
        closed: dict[str, None] = {}
        for access, absolute in islice(self._events.take() if self._events else (), COUNTED_MAX):
            path = absolute.removeprefix(f"{self.root}/")
            if access is Access.CLOSE and role_of(path, self.globs) is not None and final_path(path) == path:
                closed[path] = None
                is_unfinished = path not in self._closes and has_writer(absolute)  # it was found in a new directory
                if len(self._closes) < COUNTED_MAX and not is_unfinished:
                    self._closes[path] += 1
        return list(closed)

    def _dated(self, paths: list[str]) -> list[tuple[str, int]]:
        """Give each path a time. An event has none, but it precedes the last writes of the paths after it."""
        statuses = statuses_of(self.root, paths)
        dated = []
        time_ns = time.time_ns()
        for path in reversed(paths):
            time_ns = min(time_ns - 1, statuses[path].st_mtime_ns if path in statuses else time_ns)
            dated.append((path, time_ns))
        return dated[::-1]

    def _note_listed(self, paths: dict[str, FirstWrite], listing: Listing, path: str) -> None:
        """Note a file with new content. Another host's write causes no event."""
        entry = listing.get(path)
        role = role_of(path, self.globs, listing.index.checkpoints)
        if entry is None or role is None or path in listing.index.open_files:
            return
        if len(self._listed_ns) < COUNTED_MAX:
            self._listed_ns.setdefault(path, entry.mtime_ns)
        first_ns = self._listed_ns.get(path, entry.mtime_ns)
        self._note(paths, path, role, FirstWrite(first_ns, first_ns != entry.mtime_ns))

    def _note(self, paths: dict[str, FirstWrite], path: str, role: Role | None, write: FirstWrite) -> None:
        if write.is_rewritten or role is Role.SAVE:
            _add(paths, path, write)
        if write.is_rewritten:
            self.repeated.add(path)


def _add(paths: dict[str, FirstWrite], path: str, write: FirstWrite) -> None:
    """Add a path if there is room. A known path keeps the time of its first write."""
    known = paths.get(path)
    if known is not None:
        paths[path] = FirstWrite(known.time_ns, known.is_rewritten or write.is_rewritten)
    elif len(paths) < (PATHS_MAX if write.is_rewritten else FIRST_PATHS_MAX) and len(path) <= PATH_LENGTH_MAX:
        paths[path] = write
