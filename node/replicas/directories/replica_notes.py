"""The notes in `.spore/directories`, which say which directories below a root were assembled from snapshots. It blocks.

A note's file has one line of JSON, followed by a hash of each file and symlink in the replica.
"""

import json
import os
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from blake3 import blake3

from node.replicas.note_files import NoteFiles
from protocol.names import path_key
from protocol.values import NO_DIGEST, Place, Record
from storage.archive.tree import read_tree
from storage.blobstore.blobstore import BlobStore
from storage.portable.headers import Entry as Member

NOTES_FOLDER = "directories"
HASH_BYTES = 16  # for each file and symlink in a note
IN_PLACE = 0  # as `earlier_mark`: the directory has reached its path
NO_EARLIER = -1  # as `earlier_mark`: the directory is about to be renamed to a free path. No mark is negative.


@dataclass(frozen=True, slots=True)
class Note:
    """Says that the directory at `path` is the replica of a snapshot."""

    stream: str
    path: str  # ends in "/"
    index: str  # the snapshot's record name
    origin: str
    hlc: int  # 0 if it is unknown which snapshot the directory has; the note's hashes then do not describe it
    meta: dict[str, str | int]  # for the trash
    mode: int  # the original's, for the trash too
    mark: int  # see `Tree.mark`
    earlier_mark: int = IN_PLACE  # during an exchange, the mark of the directory which is being replaced
    is_whole: bool = True  # false once a user has deleted some of its files

    @property
    def record(self) -> Record:
        """The snapshot's record, without its content."""
        return Record(self.index, self.hlc, self.origin, NO_DIGEST, NO_DIGEST, 0)


class Notes:
    """Stores the notes of one root, and tells the blob store which paths they cover. Methods raise OSError."""

    def __init__(self, blobstore: BlobStore) -> None:
        self._root = blobstore.store.root
        self._folder = blobstore.store.own / NOTES_FOLDER
        self._files = NoteFiles(self._folder, blobstore.store.spare_notes)
        self._trees = blobstore.trees
        self.by_stream: dict[str, Note] = {}

    def load(self) -> None:
        """Read the notes, and correct those whose agent was killed after it wrote them and before the rename.

        Such a note is deleted if nothing is at its path. If the old replica is still there, it is marked as outdated.
        """
        for file in self._folder.glob("*.note"):
            if (note := _read_note(file)) is None:
                continue
            with suppress(OSError, ValueError, TypeError):
                folder = self._root / note.path
                if note.earlier_mark != IN_PLACE and not os.path.lexists(folder):
                    file.unlink()
                    continue
                was_exchanging = note.earlier_mark > 0
                if was_exchanging and read_tree(folder).mark == note.earlier_mark:
                    note = replace(note, hlc=0, mark=note.earlier_mark)
                self._remember(note)

    def reload(self, stream: str) -> None:
        """Adopt a stream's stored note, unless its directory has yet to reach its path."""
        note = stored_note(self._folder.parent, stream)
        if note is not None and note.earlier_mark == IN_PLACE:
            self._remember(note)

    def at(self, path: str) -> Note | None:
        """Return the note of the replica at a path. Another thread may change the notes meanwhile."""
        for note in list(self.by_stream.values()):
            if note.path == path:
                return note
        return None

    def hashes(self, stream: str) -> bytes:
        """Read the concatenated results of `hash_of` for the files and symlinks of a stream's replica."""
        _, _, hashes = self._file(stream).read_bytes().partition(b"\n")
        return hashes

    def save(self, note: Note, hashes: bytes) -> None:
        """Replace a stream's note durably."""
        self._files.save(self._file(note.stream).name, json.dumps(asdict(note)).encode() + b"\n" + hashes, 0o600)
        self._remember(note)

    def forget(self, stream: str) -> None:
        """Delete a stream's note. A directory that is still at its path counts as a user's from then on."""
        note = self.by_stream.pop(stream, None)
        if note is None:
            return
        if self.at(note.path) is None:
            self._trees.places.derived.pop(note.path, None)
        self._files.delete(self._file(stream).name)

    def _remember(self, note: Note) -> None:
        """Register a replica's path as derived, so that a scan does not ingest it as a user's directory."""
        self.by_stream[note.stream] = note
        digest = blake3(b"replica %d" % note.mark).digest()  # no record has it, so the core deletes it once replaced
        self._trees.places.derived[note.path] = Place(note.path, digest, 0, note.mark, 0, 0, published=True)

    def _file(self, stream: str) -> Path:
        return self._folder / f"{path_key(stream)}.note"


def assembled_paths(own: Path) -> set[str]:
    """Return the paths of the replicas that a store's `.spore` has notes of. No agent needs to run."""
    notes = map(_read_note, (own / NOTES_FOLDER).glob("*.note"))
    return {note.path for note in notes if note}


def stored_note(own: Path, stream: str) -> Note | None:
    """Read a stream's note from a store's `.spore`, where any node that shares the root may have written it."""
    return _read_note(own / NOTES_FOLDER / f"{path_key(stream)}.note")


def _read_note(file: Path) -> Note | None:
    """Read a note without its hashes. Return None if it is unreadable or malformed."""
    with suppress(OSError, ValueError, TypeError), file.open("rb") as lines:
        return Note(**json.loads(lines.readline()))
    return None


def hash_of(member: Member, text: str) -> bytes:
    """Hash an entry's type, path and content for a note. `text` is a file's BLAKE3 in hex, or a symlink's target."""
    return blake3(os.fsencode(f"{member.type}\0{member.path}\0{text}")).digest(HASH_BYTES)


def split_hashes(hashes: bytes) -> set[bytes]:
    return {hashes[at : at + HASH_BYTES] for at in range(0, len(hashes), HASH_BYTES)}
