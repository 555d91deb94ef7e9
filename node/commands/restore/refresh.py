"""Lets `spore restore` replace the files that an earlier one wrote, so that only the user's data is set aside.

A record outside the destination lists those files. A file is deleted only after its content has been compared with the
record, so a lost or outdated record only sets more files aside. `spore run` uses it only for its inputs.
"""

import json
import os
import stat
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

from node.base.files.paths import with_parents
from node.base.files.stability import is_database
from node.base.host.atomic_files import replace_file
from node.capture.watch.content import has_content
from node.commands.restore.logs import EVENTS, disguised
from node.commands.restore.lost_rows import keeps_all_rows
from node.commands.restore.plan import file_passes, is_same
from node.commands.restore.publication import Aside, writable
from node.saves.checkpoints import checkpoints_in
from node.saves.names import is_log
from protocol.runs.restored_files import RestoredState, last_copies, may_delete
from storage.portable.sqlite_files import SQLITE_LOGS
from storage.portable.walk import ignore_error, walk
from storage.snapshots.entries import Entry, InvalidSnapshotError, parse
from storage.snapshots.listing import Listing
from storage.snapshots.stamps import stamp_of

RECORDS = "restored"


@dataclass(slots=True)
class RestoreRecord:
    """The result of the earlier restores into one directory."""

    state: RestoredState = field(default_factory=RestoredState)  # the last one, with the time of the newest
    entries: dict[str, Entry] = field(default_factory=dict)  # each has the stamp of the local file, or 0
    written: set[str] = field(default_factory=set)  # the other entries were equal already, and are the user's
    saves: set[str] = field(default_factory=set)  # the paths of multi-host saves


class Refresh(Aside):
    """Deletes the unchanged files of earlier restores, and sets other paths aside. `data` is the data directory."""

    def __init__(self, root: str, data: Path) -> None:
        super().__init__(root)
        self._file = _records_in(data) / sha256(os.fsencode(root)).hexdigest()
        self._compared: dict[str, int] = {}  # the stamp of each file whose content has matched
        self._last_copies: set[str] = set()  # written files that the store lacks, outside the directories of saves
        self.has_last_copies = False  # of any file, also in a save
        self.record = RestoreRecord()
        with suppress(OSError, ValueError, TypeError, InvalidSnapshotError):
            state, rows, written, saves = json.loads(self._file.read_bytes())
            entries = {path: entry for path, entry in map(parse, rows) if entry}
            saves = {save for save in saves if os.path.realpath(f"{root}/{save}") == f"{root}/{save}"}
            self.record = RestoreRecord(RestoredState(*state), entries, entries.keys() & written, saves)

    def begin(self, wanted: RestoredState, available: Iterable[RestoredState]) -> None:
        """Prepare to restore a state. Earlier files that may be a last copy count as the user's from now on."""
        record = self.record
        if wanted.name == record.state.name:
            self.earlier_paths = {*record.entries}
        if may_delete(record.state, wanted, available):
            wanted = wanted._replace(time=max(wanted.time, record.state.time))  # --only leaves newer files in place
        else:
            record.written.clear()
            self._last_copies.clear()
        record.state = wanted

    def keep_last_copies(self, wanted: Listing, stored_hashes: Iterable[str]) -> None:
        """Make each restored file that the store lacks count as the user's, because any name may be that of a save.

        The rest of its checkpoint stays with it, as does the rest of a directory that is no longer `wanted`.
        """
        record = self.record
        if not record.written:
            return
        tops = {record.state.checkpoint, *record.saves} - {""}
        tops |= {found.path for found in checkpoints_in(Path(self._root))}
        owners = {}
        for path in record.written:
            saves = (top for top in ("", *with_parents(path)) if top in tops or (top and not wanted.get(top)))
            owners[path] = path if is_log(path) else next(saves, path)
        hashes = {path: record.entries[path].text for path in owners if record.entries[path].type == "f"}
        missing = last_copies(hashes, stored_hashes)
        lost = {owners[path] for path in missing}
        self.has_last_copies = bool(missing)
        self._last_copies = lost & missing
        record.written -= {path for path in owners if owners[path] in lost}

    def note_staged(self, path: str, staged: str) -> None:
        """Let a replacement overwrite a last copy if it starts with its content, or has all rows of a database."""
        if path not in self._last_copies:
            return
        local = f"{self._root}/{path}"
        entry = self.record.entries[path]
        if not file_passes(staged, lambda fd: os.fstat(fd).st_size >= entry.size):
            return
        has_rows = file_passes(local, is_database)
        has_grown = file_passes(staged, lambda fd: has_content(fd, entry))
        if has_grown or (has_rows and keeps_all_rows(Path(local), Path(staged))):
            self.record.written.add(path)

    def is_current(self, entry: Entry, status: os.stat_result) -> bool:
        known = self.record.entries.get(entry.path)
        state = (entry.text, entry.mtime_ns, stamp_of(status))
        return known is not None and (known.text, known.mtime_ns, known.stamp) == state

    def may_overwrite(self, path: str) -> bool:
        local = f"{self._root}/{path}"
        if path not in self.record.written or _has_logged_changes(local):
            return False
        with suppress(OSError):
            status = os.lstat(local)
            if path not in self._compared and is_same(self.record.entries[path]._replace(stamp=0), status, local):
                self._compared[path] = stamp_of(status)
            return self._compared.get(path) == stamp_of(os.lstat(local))
        return False

    def delete_written(self, top: str, selects: Callable[[str], bool] = bool) -> None:
        """Delete the unchanged files of earlier restores at or below a path, and their empty directories."""
        for path in self._bottom_up(top):
            local = f"{self._root}/{path}"
            with suppress(OSError), writable(os.path.dirname(local)):
                if selects(path) and self.may_overwrite(path):
                    os.unlink(local)
                elif path in self.record.written:
                    os.rmdir(local)

    def move(self, paths: Iterable[str]) -> None:
        for top in paths:
            self.delete_written(top)
            name = top
            for path in self._bottom_up(top):
                name = self._disguise(path)
            super().move([name])

    def _disguise(self, path: str) -> str:
        """Rename an event file that is about to be set aside. Return the path that it has now."""
        if EVENTS not in os.path.basename(path):
            return path
        target = disguised(path)
        while os.path.lexists(f"{self._root}/{target}"):
            target += "~"
        with suppress(PermissionError):
            os.rename(f"{self._root}/{path}", f"{self._root}/{target}")
            return target
        return path

    def _bottom_up(self, top: str) -> list[str]:
        """List the existing paths at or below `top`, each directory after its contents. No symlink is followed."""
        paths = []
        with suppress(OSError):
            if stat.S_ISDIR(os.lstat(f"{self._root}/{top}").st_mode):
                paths = [f"{top}/{path}" for path, _ in walk(f"{self._root}/{top}", ignore_error)]
            return [*paths[::-1], top]
        return []

    def note(self, entries: Iterable[Entry], written: Collection[str], save: str = "") -> None:
        record = self.record
        for entry in entries:
            with suppress(OSError):
                status = os.lstat(f"{self._root}/{entry.path}")
                if entry.path in self._last_copies and entry.text != record.entries[entry.path].text:
                    record.written.add(entry.path)  # a log that has grown in place
                is_untouched = (status.st_size, status.st_mtime_ns) == (entry.size, entry.mtime_ns)
                record.entries[entry.path] = entry._replace(stamp=stamp_of(status) if is_untouched else 0)
        rows = [entry for path, entry in record.entries.items() if os.path.lexists(f"{self._root}/{path}")]
        record.written = record.entries.keys() & {*record.written, *written}
        record.saves = record.entries.keys() & {*record.saves, save}
        with suppress(OSError):  # the restore itself has succeeded
            self._file.parent.mkdir(0o700, parents=True, exist_ok=True)
            content = json.dumps([record.state, rows, [*record.written], [*record.saves]])
            replace_file(self._file, content.encode())


def _has_logged_changes(local: str) -> bool:
    """Whether a database has a log with the user's changes, which need that database."""
    for suffix in SQLITE_LOGS:
        with suppress(OSError):
            if os.path.getsize(local + suffix):
                return True
    return False


def _records_in(data: Path) -> Path:
    """Return the directory of this user's records. The data directory may be another user's, or absent."""
    with suppress(OSError):
        if data.stat().st_uid == os.geteuid():
            return data / RECORDS
    return Path(os.path.expanduser("~/.cache/spore"), RECORDS)
