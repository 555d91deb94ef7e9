"""What lay in the root before this node first looked at it, and has not been taken in yet.

A node that begins knows nothing of what its files replace, so none of them may outrank what the cluster has. That must
not go on until the last of them is taken in: one may be another user's, open for an hour, or no file at all. So it ends
with the first complete scan, whatever lies there. What the scan found is noted by name and state; only that stays old,
each file for itself, until it is taken in or changed. Where the scan could not look, the time of a file's last write
decides. The same holds for files that a new kind, or new globs, bring under watch: no earlier scan has looked at them.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from node.ingest.patterns import InvalidPatternError, KindPatterns
from node.ingest.stability import FileIdentity

FACT = "latecomers"  # of the manifest; see docs/formats.md
FOLDERS_MAX = 10_000  # that could not be read; beyond, the time of the last write decides everywhere
EVERYWHERE = ""

Globs = dict[str, list[str]]  # by kind
Noted = tuple[int, tuple[str, ...], Globs]  # of the note saved last: how many files, its folders and globs


@dataclass(slots=True)
class PreexistingFiles:
    """Kept by the intake, on the event loop; `taken_in` is called from threads as well. Device and inode do not count:
    they change when a machine starts again."""

    since_ns: int = 0  # when the first scan began: what was written later is new
    files: dict[str, tuple[int, int]] = field(default_factory=dict)  # path → size and mtime_ns as the scan saw them
    folders: dict[str, None] = field(default_factory=dict)  # where the scan did not look
    watched: Globs = field(default_factory=dict)  # what the last complete scan went by; none: not known
    noted: Noted = (0, (), {})
    _next: Globs = field(default_factory=dict)  # what the scan under way goes by, and from when on
    _next_ns: int = 0
    _before: KindPatterns | None = None  # what it does not go by alone: all others were never looked at

    @classmethod
    def all_there_is(cls, now_ns: int) -> PreexistingFiles:
        """Before the first scan has ended nothing is known of what lies anywhere."""
        return cls(now_ns, folders={EVERYWHERE: None})

    @classmethod
    def read(cls, note: str | None) -> PreexistingFiles:
        """As `note` wrote it. A note that cannot be read names nobody."""
        try:
            since_ns, files, folders, watched = json.loads(note or "")
            known = {str(path): (int(size), int(mtime_ns)) for path, size, mtime_ns in files}
            globs = {str(kind): list(map(str, patterns)) for kind, patterns in watched.items()}
            late = cls(int(since_ns), known, dict.fromkeys(map(str, folders)), globs)
            late.noted = late.to_note()
            return late
        except (ValueError, TypeError, AttributeError):
            return cls()

    def note(self) -> str:
        files = [(path, size, mtime_ns) for path, (size, mtime_ns) in self.files.copy().items()]
        return json.dumps([self.since_ns, files, list(self.folders), self.watched], separators=(",", ":"))

    def watch(self, globs: Mapping[str, Sequence[str]], now_ns: int) -> None:
        """The next scans go by these kinds."""
        self._next, self._next_ns = {kind: list(patterns) for kind, patterns in globs.items()}, now_ns
        self._before = None
        if self.watched and self.watched != self._next:
            with suppress(InvalidPatternError):  # of another release
                self._before = KindPatterns(self.watched)

    def include(self, path: str, size: int, mtime_ns: int, now_ns: int) -> bool:
        """Whether this state of a file was there before we looked. A time in the future proves nothing."""
        if path in self.files:
            return self.files[path] == (size, mtime_ns)
        if self._before is not None and self._before.kind_of(path) is None:
            return not self._next_ns <= mtime_ns <= now_ns
        return self._unseen(path) and not self.since_ns <= mtime_ns <= now_ns

    def scanned(self, old: Mapping[str, FileIdentity], unread: Collection[str], complete: bool, now_ns: int) -> None:
        """A scan has ended: `old` is what it found lying there and nobody knows. Where it looked, names take the place
        of the rule by time; `complete` is False when it could not remember them all."""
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

    def taken_in(self, path: str) -> None:
        self.files.pop(path, None)

    def worth_noting(self) -> bool:
        """A note that names too many files does no harm, so one is written when it can be half as long."""
        files, *rules = self.noted
        count, *now = self.to_note()
        return now != rules or count > files or (files > 0 and count <= files // 2)

    def _unseen(self, path: str) -> bool:
        """Whether the path is one of the folders that were not looked into, or lies below one."""
        if not self.folders:
            return False
        parts = path.split("/")
        return any("/".join(parts[:depth]) in self.folders for depth in range(len(parts) + 1))
