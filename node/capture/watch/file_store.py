"""Stores the content of one file of a watched directory. `capture` has decided that the file may be read."""

import os
import stat
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from node.capture.watch import content
from node.capture.watch.access import Access
from node.capture.watch.content import Content
from node.capture.watch.continuous import ContinuousFiles
from node.capture.watch.databases import WHOLE_BYTES_MAX, may_hide_next_write
from node.capture.watch.early_parts import EarlyPart, EarlyParts
from node.capture.watch.next_save import NextSave
from node.capture.watch.pacing import Pacing
from node.capture.watch.parts import Parts
from node.capture.watch.scan import NO_STAMP, OUTDATED
from node.capture.watch.settings import Settings
from node.ingest.files.inodes import Inodes
from node.ingest.files.logs import end_of_copy
from node.saves.names import SAVE_ENDINGS, is_log, may_be_save
from node.saves.private_directory import volume_of_run
from node.sqlite.snapshot import TICK_NS
from protocol.clock import SECOND_NS
from protocol.steps import step_of
from storage.archive.tree import TIME_NS_MAX
from storage.blobstore import detaching
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import hides_writes, protect_pages
from storage.blobstore.outside import OutsideFile
from storage.blobstore.safe_paths import signature_of
from storage.blobstore.volume_links import WatchedVolume
from storage.errors import FileChangingError
from storage.portable.file_systems import is_on_nfs
from storage.snapshots.entries import HOLE, Entry
from storage.snapshots.listing import Listing
from storage.snapshots.packs import PACKED_BYTES_MAX
from storage.snapshots.stamps import stamp_of

RECENT_NS = 60 * SECOND_NS  # a file that is older has no writer that the kernel cannot report
LINE_BYTES_MAX = 1 << 20  # a longer last line is stored although it is unfinished
EARLY_COPY_SHARE = 10  # early copies take at most a tenth of the spare space, because their save's size may be unknown


class SourceFile(NamedTuple):
    """A regular file that the agent has opened, with its state before the read."""

    fd: int
    path: str
    status: os.stat_result
    writer: OpenState  # whether another program has it open for writing
    is_early: bool = False  # its save is not whole yet

    @property
    def has_writer(self) -> bool:
        return self.writer is OpenState.PRESENT


class FileStore:
    """Turns files into entries and parts. Methods raise OSError, FileChangingError, StoreError and StreamError."""

    def __init__(self, access: Access, listing: Listing, parts: Parts, pacing: Pacing, early: EarlyParts) -> None:
        self._access = access
        self._listing = listing
        self._parts = parts
        self._pacing = pacing
        self.early = early
        self._inodes = Inodes()
        self.settings = Settings(0, 0, 0)
        self.lost: Collection[int] = ()  # parts that no new entry may use
        self.next_save = NextSave()
        self.pages = ContinuousFiles(listing, parts)

    def reusable_entry(self, path: str) -> Entry | None:
        """Return a file's listed entry, if a new entry may share its content. That excludes content in a lost part."""
        old = self._listing.get(path)
        if old is None or old.type != "f" or old.uses(self.lost):
            return None
        return old

    def store_beside(self, file: SourceFile, entry_path: str) -> Entry:
        """Store an unfinished file under another path, unless the copy that is listed there is still current."""
        old = self.reusable_entry(entry_path)
        if old is not None and old.stamp == stamp_of(file.status) and not hides_writes(file.fd):
            return old
        return self._store(file, entry_path, old, may_grow=False)

    def store(self, file: SourceFile, may_grow: bool = False) -> Entry:
        """Store a file under its own path. With `may_grow`, a program may append to it during the read."""
        return self._store(file, file.path, self.reusable_entry(file.path), may_grow)

    def store_early(self, file: SourceFile) -> None:
        """Store a closed file as an early part, unless it is packed or sparse, or its copy could crowd out its save."""
        fd, path, status, *_ = file
        is_dense = content.data_ranges(fd, status) == [(0, status.st_size)]
        if status.st_size <= self._parts.packed_bytes_max or not is_dense or abs(status.st_mtime_ns) > TIME_NS_MAX:
            return
        may_be_rewritten = self._may_be_rewritten(file, path in self._listing)
        if status.st_size <= self._copy_max_bytes(file, may_be_rewritten) and not self._has_room_for_early_copy(file):
            return
        change_count = self.early.count_changes()
        entry = self._store(file, path, self.reusable_entry(path), may_grow=False)
        number, _, _ = entry.extents[0]
        part = self._listing.index.parts[number]
        if part.size == status.st_size:
            self.early.add(status, EarlyPart(entry, part, self._parts.withholds, change_count))

    def _has_room_for_early_copy(self, file: SourceFile) -> bool:
        """Whether a copy leaves ample space for the rest of its save, and for the next one."""
        volume = os.fstatvfs(file.fd)
        spare_bytes = volume.f_bavail * volume.f_frsize - 2 * self.next_save.keep_free_bytes()
        return EARLY_COPY_SHARE * (self.early.size_bytes + file.status.st_size) <= spare_bytes

    def store_continuous(self, file: SourceFile) -> Entry:
        """Store a file as it is, whatever its program writes meanwhile. Only a file at rest gets a stamp."""
        fd, path, status, *_ = file
        age_ns = time.time_ns() - status.st_ctime_ns
        is_at_rest = (
            file.writer is OpenState.NONE and age_ns > TICK_NS and not may_hide_next_write(status.st_ctime_ns, age_ns)
        )
        old = self.reusable_entry(path)
        if status.st_size > WHOLE_BYTES_MAX:
            text, extents = self.pages.store(fd, path, status, old)
        elif old is not None and old.size == status.st_size and content.has_content(fd, old):
            text, extents = old.text, old.extents
        else:
            ranges = content.data_ranges(fd, status)
            text, extents = content.store(self._parts, fd, path, status.st_mode, ranges, status.st_size)
        stamp = stamp_of(status) if is_at_rest else NO_STAMP
        return Entry(path, stamp, "f", stat.S_IMODE(status.st_mode), status.st_mtime_ns, text, extents)

    def _store(self, file: SourceFile, entry_path: str, old: Entry | None, may_grow: bool) -> Entry:
        """Store a file's content, and return its entry. Raises FileChangingError if it changed during the read.

        Two changes are accepted, because a busy file would otherwise never be copied: an append with `may_grow`, and
        any write to another open file. An entry that may differ from the file gets no stamp, so it is read again.
        """
        before = file.status
        age_ns = time.time_ns() - before.st_ctime_ns
        if not file.has_writer:
            _make_writes_visible(file, age_ns)
        end = before.st_size
        if file.has_writer:
            line_start = max(0, end - LINE_BYTES_MAX)
            end = end_of_copy(file.fd, file.path, end, line_start, keeps_progress=True)
            if 0 < line_start == end:
                end = before.st_size
        with ExitStack() as reading:
            # Two watches of one file would otherwise change each other's stamp, and read it forever.
            looks_unchanged = old is not None and (old.size, old.mtime_ns) == (before.st_size, before.st_mtime_ns)
            was_detached = not (may_grow or file.has_writer or looks_unchanged) and self._detach(file, reading)
            found = None if old is None else self._reuse_content(file, end, old)
            if found is None:
                found = self._store_content(file, end, replaces_entry=old is not None)
        text, extents = found

        after = os.fstat(file.fd)
        has_changed = (after.st_size, after.st_mtime_ns) != (before.st_size, before.st_mtime_ns)
        has_grown = may_grow and after.st_size > before.st_size
        may_be_torn = file.has_writer and not may_grow
        if has_changed and not (has_grown or may_be_torn):
            raise FileChangingError("it changed while it was read")
        was_linked = before.st_size > PACKED_BYTES_MAX and not has_grown and after.st_nlink > before.st_nlink
        if end < before.st_size or may_be_torn:
            stamp = NO_STAMP
        elif may_hide_next_write(before.st_ctime_ns, age_ns):
            stamp = NO_STAMP if file.has_writer else OUTDATED
        elif was_linked or was_detached:  # the agent's own link has changed the ctime
            stamp = stamp_of(after)
        else:
            stamp = stamp_of(before)
        return Entry(entry_path, stamp, "f", stat.S_IMODE(before.st_mode), before.st_mtime_ns, text, extents)

    def _detach(self, file: SourceFile, reading: ExitStack) -> bool:
        """Let a trainer on NFS remove the directory of a large file while it is read. Return whether it can."""
        if file.status.st_size < detaching.BYTES_MIN or not is_on_nfs(file.fd):
            return False
        path = Path(self._access.root, file.path)
        for parent in self._volume_of(file.path).parents:
            held = reading.enter_context(self._parts.blobstore.volume_links.new_file(parent, ""))
            if held and reading.enter_context(detaching.detached(file.fd, path, held.path, held.folder_fd)):
                return True
        return False

    def _volume_of(self, path: str) -> WatchedVolume:
        top = Path(self._access.root)
        keep_free_bytes = self.next_save.keep_free_bytes()
        if self.settings.is_attempt:
            return volume_of_run(top, keep_free_bytes, self.settings.name if may_be_save(path) else "")
        return WatchedVolume((top.parent, top), keep_free_bytes)

    def _reuse_content(self, file: SourceFile, end: int, old: Entry) -> Content | None:
        """Reuse the parts of the entry `old` if the file is unchanged or was only appended to. Otherwise return None.

        A large file with a new mtime is not compared, because it has probably changed and would be read twice.
        """
        if not old.extents:
            return None
        status = file.status
        if end == old.size:
            has_same_stat = (old.size, old.mtime_ns) == (status.st_size, status.st_mtime_ns)
            is_worth_comparing = has_same_stat or end <= PACKED_BYTES_MAX
            if is_worth_comparing and content.has_content(file.fd, old):
                return old.text, old.extents
        may_have_grown = end > old.size and not file.path.endswith(SAVE_ENDINGS) and not _has_holes(old)
        if may_have_grown and content.data_ranges(file.fd, status) == [(0, status.st_size)]:
            return content.store_tail(self._parts, file.fd, old, content.worth_keeping(old.extents), end)
        return None

    def _store_content(self, file: SourceFile, end: int, replaces_entry: bool) -> Content:
        """Store a file's first `end` bytes. They are copied if the file is small, sparse or still being written.

        Only a large file at rest is left to `_store_large_file`, which may share its blocks instead.
        """
        fd, path, status, *_ = file
        ranges = content.data_ranges(fd, status) if end == status.st_size else content.first_bytes(end)
        if end <= self._parts.packed_bytes_max or ranges != [(0, status.st_size)]:
            return content.store(self._parts, fd, path, status.st_mode, ranges, end)
        is_recent_log = is_log(path) and time.time_ns() - status.st_mtime_ns < RECENT_NS
        may_be_written = file.has_writer or is_recent_log or path in self._pacing.next_copy_at
        is_linkable = abs(status.st_mtime_ns) <= TIME_NS_MAX  # the manifest records the exact mtime of a link
        if may_be_written or not is_linkable:
            return content.store(self._parts, fd, path, status.st_mode, ranges, end)
        return self._store_large_file(file, replaces_entry)

    def _store_large_file(self, file: SourceFile, replaces_entry: bool) -> Content:
        """Store a whole file by reflink, copy or hard link, unless it is an early part already."""
        fd, path, status, *_ = file
        may_be_rewritten = self._may_be_rewritten(file, replaces_entry)
        early = self.early.find(fd, path, status)
        if early is None or early.entry.path != path:
            last_inode = self._inodes.note(path, status.st_ino)
            was_rewritten = replaces_entry and last_inode == status.st_ino
            self.next_save.note_file(path, status.st_size, _is_in_place_format(path) and was_rewritten)
        if early is not None and early.is_withheld == self._parts.withholds:
            return early.entry.text, ((self._parts.reuse(early.part), 0, status.st_size),)

        copy_max_bytes = self._copy_max_bytes(file, may_be_rewritten)
        outside = OutsideFile(
            fd,
            Path(self._access.root, path),
            signature_of(status),
            copy_max_bytes,
            self._volume_of(path),
            file.is_early,
        )
        number, text = self._parts.file(outside)
        return text, ((number, 0, status.st_size),)

    def _may_be_rewritten(self, file: SourceFile, replaces_entry: bool) -> bool:
        """Whether a file may be rewritten in place, from which only a copy protects its content.

        That is expected of a file that was listed before or is a save without a step in its name, unless a new inode
        shows that its program replaces the file.
        """
        is_name_reused = replaces_entry or (_is_in_place_format(file.path) and step_of(file.path) is None)
        return is_name_reused and self._inodes.last(file.path) in (None, file.status.st_ino)

    def _copy_max_bytes(self, file: SourceFile, may_be_rewritten: bool) -> int:
        """Return the size up to which a file is copied. A backlog may already take the room for one more checkpoint.

        A numbered save is then linked. A file that only a copy protects is linked once its volume has refused a write.
        """
        settings = self.settings
        device = file.status.st_dev
        if may_be_rewritten:
            return 0 if settings.has_backlog and device in settings.limited_devices else file.status.st_size
        is_crowded = settings.has_backlog and device == self._parts.blobstore.store.device
        return (
            0 if is_crowded and may_be_save(file.path) and step_of(file.path) is not None else settings.copy_max_bytes
        )

    def relocate(self, folder_fd: int, old: Entry, leaving: Collection[int]) -> Entry | None:
        """Store an entry's content again from its file, so that it no longer needs the parts in `leaving`.

        Those parts are lost, or are packs that are being rewritten. Return None if the file is unreadable, or no longer
        starts with that content.
        """
        with suppress(OSError, FileChangingError), self._access.file(folder_fd, old.path) as (fd, status):
            found = self._store_again(fd, status, old, leaving)
            if found is not None:
                text, extents = found
                if text == old.text:
                    return old._replace(extents=extents)
        return None

    def _store_again(self, fd: int, status: os.stat_result, old: Entry, leaving: Collection[int]) -> Content | None:
        """Store the bytes that an entry covers, or return None if the file has others there.

        A file that has grown keeps its extents up to the first one that is in a leaving part. `relocate` uses this to
        move content out of parts that are lost or being rewritten, without changing the entry's hash.
        """
        if status.st_size < old.size:
            return None
        if stamp_of(status) != old.stamp and not content.has_content(fd, old):
            return None
        if len(old.extents) == 1 and status.st_size == old.size:
            file = SourceFile(fd, old.path, status, OpenState.UNKNOWN)
            return self._store_content(file, old.size, replaces_entry=False)
        if _has_holes(old):
            return content.store(self._parts, fd, old.path, old.mode, content.ranges_of(old), old.size)
        first_leaving = next(at for at, (number, _, _) in enumerate(old.extents) if number in leaving)
        return content.store_tail(self._parts, fd, old, first_leaving, old.size)


def _make_writes_visible(file: SourceFile, age_ns: int) -> None:
    """Ensure that a later write changes the stamp of a file without a known writer. `age_ns` is that of its ctime.

    Raises FileChangingError if a program has opened the file for writing in the meantime.
    """
    if 0 <= age_ns < TICK_NS:
        time.sleep((TICK_NS - age_ns) / SECOND_NS)  # a write in the same clock tick would not change the stamp
    if file.writer is OpenState.UNKNOWN and age_ns < RECENT_NS:  # the kernel has written back older pages
        protect_pages(file.fd)  # a write through a mapping changes the times only if its page was clean
    elif 0 <= age_ns < SECOND_NS and writer_of(file.fd) is OpenState.PRESENT:
        raise FileChangingError("it was opened again")


def _is_in_place_format(path: str) -> bool:
    """Most libraries rewrite a save in place, whereas safetensors replaces the file."""
    return may_be_save(path) and not path.endswith(".safetensors")


def _has_holes(entry: Entry) -> bool:
    return entry.uses([HOLE])
