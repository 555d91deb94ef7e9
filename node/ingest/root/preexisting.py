"""Tracks files that existed before this node's first scan and have not been ingested yet.

A new node cannot know what such files replace, so they must not outrank the cluster's versions. Some may never be
ingested (unreadable, always open), so the first complete scan records them by path, size and mtime. Each stays
pre-existing until it is ingested or modified. In directories that the scan could not read, the mtime decides. The same
applies to files that a new kind or glob brings under watch.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from node.base.files.paths import is_within_any
from node.base.files.stability import FileIdentity
from node.ingest.root.patterns import InvalidPatternError, KindPatterns

FACT = "latecomers"  # the manifest key under which the state is saved
FOLDERS_MAX = 10_000  # unreadable directories; beyond this, the mtime decides everywhere
EVERYWHERE = ""

Globs = dict[str, list[str]]  # by kind
Noted = tuple[int, tuple[str, ...], Globs]  # a summary of the saved state: file count, directories, globs


@dataclass(slots=True)
class PreexistingFiles:
    """Files that predate watching, without inodes, which reboots change. Only `mark_ingested` is thread-safe."""

    since_ns: int = 0  # when the first scan began; files written later are new
    files: dict[str, tuple[int, int]] = field(default_factory=dict)  # path → size and mtime_ns as the scan saw them
    folders: dict[str, None] = field(default_factory=dict)  # directories that the scan did not read
    watched: Globs = field(default_factory=dict)  # the globs of the last complete scan; empty if unknown
    noted: Noted = (0, (), {})
    _next: Globs = field(default_factory=dict)  # the globs of the current scan, and when they took effect
    _next_ns: int = 0
    _before: KindPatterns | None = None  # the previous globs, if they differ; other paths were never scanned

    @classmethod
    def before_first_scan(cls, now_ns: int) -> PreexistingFiles:
        """Return the state before the first scan has ended, in which no directory has been read."""
        return cls(now_ns, folders={EVERYWHERE: None})

    @classmethod
    def read(cls, note: str | None) -> PreexistingFiles:
        """Restore the state from the JSON saved in the manifest. Missing or invalid JSON gives an empty state."""
        try:
            since_ns, files, folders, watched = json.loads(note or "")
            known = {str(path): (int(size), int(mtime_ns)) for path, size, mtime_ns in files}
            globs = {str(kind): list(map(str, patterns)) for kind, patterns in watched.items()}
            late = cls(int(since_ns), known, dict.fromkeys(map(str, folders)), globs)
            late.noted = late.to_note()
            return late
        except ValueError, TypeError, AttributeError:
            return cls()

    def note(self) -> str:
        files = [(path, size, mtime_ns) for path, (size, mtime_ns) in self.files.copy().items()]
        return json.dumps([self.since_ns, files, list(self.folders), self.watched], separators=(",", ":"))

    def watch(self, globs: Mapping[str, Sequence[str]], now_ns: int) -> None:
        """Set the globs, by kind, that the next scans use."""
        self._next, self._next_ns = {kind: list(patterns) for kind, patterns in globs.items()}, now_ns
        self._before = None
        if self.watched and self.watched != self._next:
            with suppress(InvalidPatternError):  # saved by another release
                self._before = KindPatterns(self.watched)

    def include(self, path: str, size: int, mtime_ns: int, now_ns: int) -> bool:
        """Return whether a file with this size and mtime predates watching. A future mtime does not prove it new."""
        if path in self.files:
            return self.files[path] == (size, mtime_ns)
        if self._before is not None and self._before.kind_of(path) is None:
            return not self._next_ns <= mtime_ns <= now_ns
        return self._unseen(path) and not self.since_ns <= mtime_ns <= now_ns

    def scanned(self, old: Mapping[str, FileIdentity], unread: Collection[str], complete: bool, now_ns: int) -> None:
        """Record the files in `old` that predate watching. `complete` is False if the scan had to truncate `old`."""
        for path, state in old.items():
            if path not in self.files and self.include(path, state.size_bytes, state.mtime_ns, now_ns):
                self.files[path] = (state.size_bytes, state.mtime_ns)
        if complete:
            self.folders = dict.fromkeys(folder for folder in sorted(unread) if self._unseen(folder))
            self.watched, self._before = self._next, None
        if len(self.folders) > FOLDERS_MAX:
            self.folders = {EVERYWHERE: None}

    def to_note(self) -> Noted:
        return len(self.files), tuple(self.folders), self.watched

    def mark_ingested(self, path: str) -> None:
        self.files.pop(path, None)

    def needs_saving(self) -> bool:
        """Return whether the saved file list is outdated. Removals are harmless, and count only once half are gone."""
        files, *rules = self.noted
        count, *now = self.to_note()
        return now != rules or count > files or (files > 0 and count <= files // 2)

    def _unseen(self, path: str) -> bool:
        """Return whether the path is in or below a directory that was not read."""
        if not self.folders:
            return False
        return is_within_any(path, self.folders)
