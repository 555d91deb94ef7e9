"""Combines the records and the content of roots, copies of roots, and downloaded backups."""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from node.reader.backups import layout
from node.reader.backups.ssh_index import FILE, noted, remote_name
from node.reader.catalog import Journal, journal_names, read_journal
from node.reader.content import Copy, members_of
from protocol.errors import Code, SporeError
from protocol.names import NOT_PARTS, OWN_FOLDER, PRIVATE_FOLDERS, called, path_key
from protocol.values import Digest, Record, RecordKey, State
from storage.blobstore.trash_entries import SNAPSHOT_GLOB, unpack_retired
from storage.portable.walk import raise_unless_out_of_reach, walk

# Content that an agent has set aside may still complete a snapshot.
SPARE_FOLDERS = (f"{OWN_FOLDER}/trash", f"{OWN_FOLDER}/quarantine")
BUCKET_MARKS = (layout.STREAMS, f"{OWN_FOLDER}/README.txt")
STORE_MARKS = (f"{OWN_FOLDER}/store", f"{OWN_FOLDER}/versions", *BUCKET_MARKS, FILE)
_DIGEST = re.compile(r"[0-9a-f]{64}")
_NOT_CONTENT = (".json", ".listing", ".deleted")


class NoStoreError(SporeError):
    """A directory is neither a root nor a backup."""

    code = Code.NOT_FOUND


def root_in(directory: Path) -> Path:
    """Accept a root or a backup, its `.spore`, or a data directory with the default root. Raises NoStoreError."""
    candidates = [directory, directory / "files"]
    if directory.name == OWN_FOLDER:
        candidates.append(directory.parent)
    for root in candidates:
        if any(os.path.exists(root / mark) for mark in STORE_MARKS):
            return root
    raise NoStoreError(
        f"{directory} has no {OWN_FOLDER} directory that this user can read; name a node's root or a downloaded "
        "backup, and copy it with its hidden files"
    )


class Reader:
    """The content of some directories. The constructor lists them, and raises only NoStoreError."""

    def __init__(self, directories: Iterable[Path]) -> None:
        self.roots = [root_in(directory) for directory in directories]
        self.records: dict[RecordKey, Record] = {}  # with tombstones and control records
        self.journals: list[Journal] = []
        self.expected: dict[Digest, Path] = {}  # the content that a description places in these directories
        self.unexplained: set[Digest] = set()  # stored content that no record names
        self.troubles: dict[Path, str] = {}  # descriptions that are damaged, and directories that cannot be listed
        self.gap = ""  # why a catalog may lack changes to any name
        self._copies: dict[Digest, dict[Copy, None]] = {}
        self._intact: dict[Copy, bool] = {}
        self.retired: set[Record] = set()  # from a root's trash, and from the documents that a backup has marked
        for root in self.roots:
            self._read_root(root)
            self._read_backup(root)
        self.unexplained -= {record.digest for record in (*self.records.values(), *self.retired)}

    def add(self, root: Path, records: Iterable[Record], files: Mapping[str, Digest]) -> None:
        """Add records, and the digests at some paths below a root. A path that leaves the root is ignored."""
        for record in records:
            if record.state is not State.LIVE or record.key not in self.records:
                self.records[record.key] = record
            self.unexplained.discard(record.digest)
        for path, digest in files.items():
            if "\0" in path or not NOT_PARTS.isdisjoint(path.removesuffix("/").split("/")):
                continue
            self.expected[digest] = root / path
            self._add_copy(root, root / path, digest)
            link = root / OWN_FOLDER / "links" / path_key(path)  # outlives a replica that a user has deleted
            self._add_copy(root, link / digest.hex() if path.endswith("/") else link, digest)

    def copies(self, digest: Digest) -> list[Copy]:
        """Return the files that should have some content. They are not verified."""
        return list(self._copies.get(digest, ()))

    def intact(self, digest: Digest) -> Copy | None:
        """Return a copy whose hash is right. Each copy is hashed once."""
        for copy in self.copies(digest):
            if copy not in self._intact:
                self._intact[copy] = copy.is_intact()
            if self._intact[copy]:
                return copy
        return None

    def is_lost(self, digest: Digest) -> bool:
        """Whether some content has no copy, or only copies that `intact` has found damaged."""
        return not any(self._intact.get(copy, True) for copy in self.copies(digest))

    def plain_objects(self) -> set[str]:
        """Return the files of downloaded buckets that no stream has. Their records were in the objects' metadata."""
        files = set()
        for root in self.roots:
            if any(os.path.exists(root / mark) for mark in BUCKET_MARKS) and not os.path.exists(root / FILE):
                files |= _files_in(root)
        return files - {called(record.name) for record in self.records.values()}

    def _add_copy(self, root: Path, path: Path, digest: Digest) -> None:
        if os.path.isfile(path):
            self._note(Copy(digest, path))
        elif os.path.isdir(path):
            self._note(Copy(digest, path, listing=root / OWN_FOLDER / "folders" / f"{digest.hex()}.json"))

    def _note(self, copy: Copy) -> None:
        self._copies.setdefault(copy.digest, {})[copy] = None

    def _read_root(self, root: Path) -> None:
        for folder in (*PRIVATE_FOLDERS, *SPARE_FOLDERS):
            for path in self._entries(root / folder):
                named = _DIGEST.search(path.name)
                if named is None or path.name.endswith(_NOT_CONTENT):
                    continue
                digest = bytes.fromhex(named[0])
                self._add_copy(root, path, digest)
                if folder in PRIVATE_FOLDERS:
                    self.unexplained.add(digest)
        for path in (root / OWN_FOLDER / "trash").glob(SNAPSHOT_GLOB):
            with suppress(OSError, ValueError):  # no promise depends on the trash
                self.retired.update(unpack_retired(json.loads(path.read_bytes())).records)
        with self._reading(root):
            names = journal_names(root)  # those of one member differ only in the last 8 digits
            journals = {name: read_journal(root, name) for name in names}
            for name, (journal, damaged) in journals.items():
                for other, (later, _) in journals.items():
                    if other[:-8] == name[:-8] and later.last_hlc > journal.last_hlc:
                        journal.apply_removals(later, root)
                self.troubles |= dict.fromkeys(damaged, "this copy of the catalog is damaged or missing")
                if journal.has_lost_lines:
                    self.gap = f"some lines are damaged in both copies of the catalog of {root}"
                elif not journal.cluster and sum(other[:-8] == name[:-8] for other in names) > 1:
                    self.gap = f"the agent could not rewrite the catalog of {root}, whose disk may have been full"
                self.journals.append(journal)
                self.add(root, journal.records.values(), journal.files)

    def _read_backup(self, root: Path) -> None:
        for folder in self._entries(root / layout.STREAMS):
            for below, read in (
                (layout.PARTS, self._read_part),
                (layout.SNAPSHOTS, self._read_document),
                (layout.CONTROLS, self._read_control),
            ):
                for path in self._entries(folder / below):
                    with self._reading(path):
                        read(path)
        with self._reading(root / FILE), (root / FILE).open(encoding="utf-8", errors="replace", newline="\n") as lines:
            parsed = [noted(line) for line in lines]
            records = list(filter(None, parsed))
            files = {remote_name(each): each.digest for each in records if each.state is State.LIVE}
            self.add(root, records, files)
            if len(records) < len(parsed):  # a line that was only cut off is written again by the next backup
                for unlisted in sorted(_files_in(root) - files.keys()):
                    self.troubles[root / unlisted] = f"{FILE} has damaged lines, and none for this file"

    def _read_part(self, path: Path) -> None:
        copies: Iterable[Copy] = ()
        if _DIGEST.fullmatch(path.name):
            copies = [Copy(bytes.fromhex(path.name), path)]
        elif path.suffix == ".tar":
            copies = members_of(path)
        for copy in copies:
            self._note(copy)
            self.unexplained.add(copy.digest)

    def _read_document(self, path: Path) -> None:
        if not path.name.endswith(layout.DOCUMENT):
            return
        snapshot = layout.decode(path.read_bytes(), {})
        if snapshot is None:
            self.troubles[path] = "this description of a snapshot is damaged or in a later format"
        elif os.path.exists(f"{path}{layout.REMOVED}"):
            self.retired.update(snapshot.records)
        else:
            self.records |= {record.key: record for record in (*snapshot.ancestry, *snapshot.records)}
            self.expected |= {
                record.digest: path.parent.parent / snapshot.key_of(record) for record in snapshot.records
            }

    def _read_control(self, path: Path) -> None:
        record = layout.decode_control(layout.CONTROLS + path.name, path.read_bytes())
        if record is None:
            self.troubles[path] = "this hold or state of a run is damaged"
        else:
            self.records[record.key] = record

    def _entries(self, folder: Path) -> list[Path]:
        """List a directory, without the hidden files that file managers and copy programs add."""
        with self._reading(folder):
            return [folder / name for name in sorted(os.listdir(folder)) if not name.startswith(".")]
        return []

    @contextmanager
    def _reading(self, path: Path) -> Iterator[None]:
        """Note a read error, and continue with the next file."""
        try:
            yield
        except FileNotFoundError, NotADirectoryError:
            pass
        except OSError as error:
            self.troubles[path] = f"it cannot be read: {error.strerror}"


def _files_in(backup: Path) -> set[str]:
    """Return the paths of the whole files in a backup, without the hidden ones. Raises OSError."""
    entries = walk(backup, raise_unless_out_of_reach, enters=lambda path: "/." not in f"/{path}")
    return {path for path, entry in entries if "/." not in f"/{path}" and entry.is_file()}
