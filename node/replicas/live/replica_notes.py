"""The notes in `.spore/live`, which say which plain files this node has assembled, and what they contain."""

import json
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from node.base.files.stability import log_identity
from node.replicas.note_files import NoteFiles
from node.sqlite.revalidation import revalidate
from protocol.names import path_key

NOTES_FOLDER = "live"  # below `.spore`


class InUseError(Exception):
    """Another program's transaction prevents access to a replica for now. `reader` is its process id, if known."""

    def __init__(self, reader: int = 0) -> None:
        self.reader = reader


class ChangedByUserError(Exception):
    """A replica no longer has the content that its note describes. `found` describes a database as it is now."""

    def __init__(self, found: Note | None = None) -> None:
        self.found = found


@dataclass(frozen=True)
class Signature:
    """The sizes and times of a file and its WAL. While they stay equal, nobody has written to either."""

    size: int
    mtime_ns: int
    wal_bytes: int = 0
    wal_mtime_ns: int = 0  # 0 for an empty WAL, which every reader creates
    inode: int = field(default=0, compare=False)  # changes when the disk is moved
    ctime_ns: int = field(default=0, compare=False)

    @staticmethod
    def of(path: Path, status: os.stat_result) -> Signature:
        wal = log_identity(str(path))
        wal_stat = (wal.size_bytes, wal.mtime_ns) if wal else (0, 0)
        return Signature(status.st_size, status.st_mtime_ns, *wal_stat, status.st_ino, status.st_ctime_ns)


@dataclass(frozen=True)
class Note:
    """Says that the file at `path` is the replica of a name, and which version or snapshot it has. Stored as JSON."""

    stream: str
    path: str
    content: str
    origin: str
    hlc: int
    # These six are the file's `Signature`.
    inode: int = 0
    size: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0
    wal_bytes: int = 0
    wal_mtime_ns: int = 0
    checksum: int | None = None  # covers a database's pages; releases up to 0.5.0 noted none
    original_mtime_ns: int = 0
    kept_label: str = ""  # of the copy that keeps this content if another machine takes its writer's name
    is_whole: bool = False  # the file has a whole version, and not a snapshot of a stream
    may_be_absent: bool = False  # the agent is creating or removing the file, so no user has deleted it
    updating: bool = False  # the file may have any size and mtime
    next_checksum: int | None = None  # while updating: a database's checksum after the update
    size_max: int = 0  # while updating: the larger of a log's sizes before and after
    next_file: list[int] | None = None  # while the file is replaced: the size and mtime of the new file
    counter: int = 0  # while a release up to 0.5.0 was updating: a database's change counter before the update

    @property
    def order(self) -> tuple[int, str]:
        return self.hlc, self.origin

    @property
    def signature(self) -> Signature:
        return Signature(self.size, self.mtime_ns, self.wal_bytes, self.wal_mtime_ns)

    def finished(self, signature: Signature) -> Note:
        """Return the note which says that the file has the noted content for as long as it has this signature."""
        return replace(self, **vars(signature), updating=False, may_be_absent=False, next_checksum=None)

    def matches(self, status: os.stat_result) -> bool:
        """Whether a file is as we left it. During an update its size and mtime change, so only its inode can tell."""
        if self.next_file == [status.st_size, status.st_mtime_ns]:
            return True
        if self.updating:
            return status.st_ino == self.inode
        return (status.st_size, status.st_mtime_ns) == (self.size, self.mtime_ns)


class Notes:
    """The notes of one root. The methods block and are thread-safe. Any thread may read the two tables.

    `before_change` gets the name of each note that is about to be saved or deleted, and may raise.
    """

    def __init__(
        self, folder: Path, spares: Path | None = None, before_change: Callable[[str], None] = lambda stream: None
    ) -> None:
        self._before_change = before_change
        self._files = NoteFiles(folder, spares)
        self._folder = folder
        self._lock = threading.Lock()
        self.by_stream: dict[str, Note] = {}
        self.by_path: dict[str, Note] = {}

    def _file(self, stream: str) -> Path:
        return self._folder / f"{path_key(stream)}.json"

    def load(self) -> None:
        """Read all notes. The file of an unreadable note counts as a user's, and so is left alone."""
        with self._lock:
            notes = list(filter(None, map(_read, self._folder.glob("*.json"))))
            self.by_stream = {note.stream: note for note in notes}
            self.by_path = {note.path: note for note in notes}

    def reload(self, stream: str) -> Note | None:
        """Read one note again, because another node of a shared root may have written it."""
        revalidate(self._folder)
        with self._lock:
            self._remember(stream, _read(self._file(stream)))
            return self.by_stream.get(stream)

    def save(self, note: Note) -> None:
        """Make a note current, and store it atomically so that the file is still known as ours after a restart."""
        self._before_change(note.stream)
        content = json.dumps(vars(note)).encode()  # `asdict` would take a tenth of an update
        with self._lock:
            self._remember(note.stream, note)
            self._files.save(self._file(note.stream).name, content, 0o644)

    def delete(self, stream: str) -> None:
        """Delete a note. Any file at its path then belongs to a user."""
        self._before_change(stream)
        with self._lock:
            self._remember(stream, None)
            self._files.delete(self._file(stream).name)

    def _remember(self, stream: str, note: Note | None) -> None:
        """Replace a note in memory. Other threads read the tables, so an entry that stays is never absent."""
        old = self.by_stream.get(stream)
        if old is not None and (note is None or note.path != old.path):
            del self.by_stream[stream]
            self.by_path.pop(old.path, None)
        if note is not None:
            self.by_stream[stream] = note
            self.by_path[note.path] = note


def _read(file: Path) -> Note | None:
    with suppress(OSError, ValueError, TypeError):
        fields = dict(json.loads(file.read_bytes()))
        if isinstance(fields.get("counter"), dict):  # releases 0.6.0 to 0.8.0 nested the later fields there
            fields.update(fields.pop("counter"))
        return Note(**fields)
    return None
