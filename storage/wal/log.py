"""The write-ahead log: append-only segments of checksummed frames with opaque payloads.

One fdatasync commits a group of entries. Entries are released individually, and compaction copies live entries forward,
so an undeliverable entry never pins a segment. Correctness depends on these ordering rules:

- A segment's first frame and its name are synced before it issues ids. An id is the segment number plus a counter, so
  ids are never reused, even after a crash.
- A segment is synced before its successor starts, and the successor records its length.
- Compaction syncs the copied entries, then syncs an OLDEST frame, and only then deletes the segment. Segments are
  deleted oldest first, so a release never disappears before its entry.
- After a failed write or sync, the segment is truncated to its last synced length and never written again, and all
  entries since the last `sync` are lost. After a failed fsync the kernel may mark the lost pages clean, so that the
  next fsync succeeds without them (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).

All methods are thread-safe. `append`, `sync`, `release`, `compact` and `close` hold one lock during disk writes.
`read`, `live`, `space`, `usage` and `damaged` never wait for a write: they use only the in-memory table and `pread`.
"""

import errno
import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from protocol.errors import Code, SporeError
from storage.files import FileLayer, suppress_errno
from storage.wal import format as fmt
from storage.wal.recovery import Recovered, Recovery, quarantine, recover, segment_path
from storage.wal.table import Bounds, EntryPlace, EntryTable, Segment, WalEntryNotLiveError, WalUsage

ENTRY_BYTES_MAX = fmt.PAYLOAD_BYTES_MAX  # an inline artifact has at most 64 KiB, and its record far less
SEGMENT_BYTES = 64 << 20  # 16 segments at the default size, so that deleting one frees a useful amount
SEGMENT_BYTES_MIN = 4 << 10  # below this, segment headers would outweigh the entries
SIZE_BYTES_MAX = 1 << 30  # hours of records for a partitioned node, and a small part of any disk
ENTRIES_MAX = 200_000  # a live entry costs about 180 bytes of memory: 34 MiB when nothing can be delivered
MOVE_BYTES_MAX = 4 << 20  # one `compact` call takes about 20 ms, which bounds the delay of appends

_ID_SHIFT = 32  # an id is sequence << 32 | count: no segment holds 2**32 frames, and 2**31 segments fit SQLite


class WalFullError(SporeError):
    """The log is full, and nothing was appended. Release entries, then call `compact`."""

    code = Code.WAL_FULL


class WalEntryTooLargeError(SporeError, ValueError):
    """An entry exceeds `ENTRY_BYTES_MAX`, and nothing was appended."""

    code = Code.LIMIT_EXCEEDED


class WalDamagedError(SporeError):
    """A live entry is corrupt."""

    code = Code.WAL_ERROR


class WalWriteFailedError(SporeError, OSError):
    """A write or sync failed. `lost_ids` are the entries since the last `sync`, which are no longer live.

    They include entries of the failing `append`, but not entries that `compact` had synced. All other entries remain
    live. A crash right after this error may leave some lost entries on disk. The next start then finds them live, and
    the caller must deliver or release them.
    """

    code = Code.WAL_ERROR

    def __init__(self, error: OSError, path: Path, lost_ids: tuple[int, ...]) -> None:
        reason = error.strerror or str(error)
        message = (
            f"The write-ahead log cannot be written in {path} ({reason}): {len(lost_ids)} entries that were not "
            "synced are lost; free space or check the disk, then put those artifacts again"
        )
        super().__init__(error.errno, message)
        self.lost_ids = lost_ids


class Wal:
    """A write-ahead log in one directory. The agent's lock, not this class, keeps other processes out."""

    def __init__(self, directory: Path, files: FileLayer, bounds: Bounds, state: Recovered) -> None:
        self.recovered: Recovery = state.summary()
        self._directory = directory
        self._files = files
        self._bounds = bounds
        self._table = EntryTable(files, bounds, state.segments, state.places)
        self._writing = threading.RLock()  # held while the log changes; guards all fields below
        self._current: Segment | None = None  # a recovered segment is never written to again
        self._next_sequence = state.next_sequence
        self._next_id = 0
        self._group: list[int] = []  # appended since the last `sync`; bounded by entries_max
        self._unwritten: list[int] = []  # released ids without a release frame yet; bounded like _group
        self._unsynced_releases: list[int] = []  # written but not synced; written again after a failure
        self._closed = False

    @staticmethod
    def open(
        directory: Path,
        files: FileLayer,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        size_bytes_max: int = SIZE_BYTES_MAX,
        entries_max: int = ENTRIES_MAX,
    ) -> Wal:
        """Recover the log in `directory`, which is created if necessary. Its parent must exist.

        No segment is created before the first write. Raises `ValueError` for inconsistent bounds, and `OSError` if the
        directory is unusable.
        """
        if segment_bytes < SEGMENT_BYTES_MIN or size_bytes_max < 4 * segment_bytes or entries_max < 1:
            raise ValueError(
                f"A WAL of {size_bytes_max} bytes in segments of {segment_bytes} bytes cannot work: use segments of "
                f"at least {SEGMENT_BYTES_MIN} bytes, space for four of them, and at least one entry."
            )
        for folder in (directory, directory / "quarantine"):
            with suppress(FileExistsError):
                files.mkdir(folder)
            files.fsync_dir(folder.parent)  # also if it exists: an earlier run may have crashed before this sync
        bounds = Bounds(segment_bytes, size_bytes_max, entries_max)
        return Wal(directory, files, bounds, recover(directory, files))

    # Writing

    def append(self, entries: Sequence[bytes]) -> list[int]:
        """Append entries and return their ascending ids. They are durable only after `sync`.

        All or nothing. Raises `WalEntryTooLargeError` or `WalFullError` before writing, or `WalWriteFailedError`.
        """
        with self._writing:
            self._require_open()
            self._require_fit(entries)
            self._write_releases()
            ids: list[int] = []
            for written in self._write(fmt.ENTRY, entries):
                self._table.settle(written)
                ids += written
                self._group += written
            return ids

    def sync(self) -> None:
        """Make everything appended and released so far durable. One call serves any number of appends."""
        with self._writing:
            self._require_open()
            self._write_releases()
            self._sync_current()
            self._group.clear()
            self._unsynced_releases.clear()

    def release(self, ids: Iterable[int]) -> None:
        """Mark live entries as delivered. No sync is needed: losing the mark in a crash only repeats a delivery.

        The entries are released even if `WalWriteFailedError` is raised. The next write or `sync` then writes the
        release frame.
        """
        with self._writing:
            self._require_open()
            self._unwritten += self._table.forget(ids)
            self._write_releases()

    def compact(self) -> bool:
        """Do one bounded step of compaction if it is worthwhile. Return True if another step may follow.

        A step syncs the log, copies up to `MOVE_BYTES_MAX` of live entries out of the oldest segment, and deletes that
        segment once it has no live entries.
        """
        with self._writing:
            self._require_open()
            victim = self._table.victim(self._current)
            if victim is None:
                return False
            self.sync()
            if self._move_forward(victim):
                self._remove(victim)
            return True

    def close(self) -> None:
        """Sync and close. Closing twice is harmless; a failed sync is raised after everything is closed."""
        with self._writing:
            if self._closed:
                return
            try:
                self.sync()
            finally:
                self._closed = True
                self._table.retire_all()

    # Reading

    def read(self, entry_id: int) -> bytes:
        """Read and verify a live entry. Raises `WalEntryNotLiveError`, `WalDamagedError` or `OSError`."""
        with self._table.reading(entry_id) as place:
            return self._payload(entry_id, place)

    def read_run(self, entry_id: int, size_bytes: int) -> list[bytes]:
        """Read an entry and the following ones within `size_bytes`, even released ones. Raises only for the first."""
        with self._table.reading(entry_id) as place:
            sequence, end = place.segment.sequence, place.offset + max(size_bytes, place.frame_bytes)
            window = fmt.Window(self._files, place.segment.fd, size_bytes)
            frame = fmt.frame_at(window, sequence, place.offset, end)
            if frame is None or frame.id != entry_id:
                return [self._payload(entry_id, place)]  # raises the appropriate error
            found = []
            while frame is not None:
                found += [frame.payload] if frame.kind == fmt.ENTRY else []
                frame = fmt.frame_at(window, sequence, frame.end, end)
            return found

    def live(self) -> Iterator[tuple[int, bytes]]:
        """Yield the live entries in id order, skipping those that are released meanwhile or `damaged`."""
        for entry_id in self._table.live_ids():
            with suppress(WalEntryNotLiveError, WalDamagedError):
                yield entry_id, self.read(entry_id)

    def space(self, entry_bytes: int, others: int = 0, others_bytes: int = 0) -> bool:
        """Return whether an entry of this size fits now, in addition to `others` that are about to be appended."""
        return self._table.fits(1 + others, fmt.frame_bytes(entry_bytes) + others * fmt.frame_bytes(0) + others_bytes)

    def usage(self) -> WalUsage:
        return self._table.usage()

    def damaged(self) -> dict[int, str]:
        """Return a message for each entry that was found unreadable since startup."""
        return self._table.damaged()

    # Bounds

    def _require_open(self) -> None:
        if self._closed:
            raise ValueError("The write-ahead log is closed; open it again to use it.")

    def _require_fit(self, entries: Sequence[bytes]) -> None:
        largest_bytes = max(map(len, entries), default=0)
        if largest_bytes > ENTRY_BYTES_MAX:
            raise WalEntryTooLargeError(
                f"A WAL entry of {largest_bytes} bytes is above the bound of {ENTRY_BYTES_MAX}; keep the bytes of "
                "larger artifacts in a file and log a reference to it."
            )
        added_bytes = sum(fmt.frame_bytes(len(entry)) for entry in entries)
        if self._table.fits(len(entries), added_bytes):
            return
        usage = self.usage()
        raise WalFullError(
            f"The write-ahead log is full ({usage.live_entries} undelivered entries, {usage.bytes >> 20} MiB of "
            f"{self._bounds.size_bytes_max >> 20} MiB): nothing more is accepted here until "
            "other nodes have received some."
        )

    # Writing frames, always under `_writing`

    def _write(
        self, kind: int, payloads: Sequence[bytes], ids: Sequence[int] | None = None
    ) -> Iterator[dict[int, EntryPlace]]:
        """Write frames, one segment at a time, and yield the positions of the ids in each segment."""
        start = 0
        while start < len(payloads):
            segment = self._writable(len(payloads[start]))
            end = start + self._share(segment, payloads, start)
            batch = payloads[start:end]
            yield self._write_to(segment, kind, batch, ids[start:end] if ids else self._take_ids(len(batch)))
            start = end

    def _write_all(self, kind: int, payloads: Sequence[bytes], ids: Sequence[int]) -> dict[int, EntryPlace]:
        """Write frames with these ids, and return their positions."""
        places: dict[int, EntryPlace] = {}
        for written in self._write(kind, payloads, ids):
            places |= written
        return places

    def _write_to(
        self, segment: Segment, kind: int, payloads: Sequence[bytes], ids: Sequence[int]
    ) -> dict[int, EntryPlace]:
        buffers: list[bytes] = []
        places: dict[int, EntryPlace] = {}
        offset = segment.size_bytes
        for entry_id, payload in zip(ids, payloads, strict=True):
            buffers += (fmt.header(segment.sequence, offset, kind, entry_id, payload), payload)
            places[entry_id] = EntryPlace(segment, offset, len(payload))
            offset += fmt.frame_bytes(len(payload))
        try:
            self._files.writev(segment.fd, buffers)
        except OSError as error:
            raise self._fail(error) from error
        segment.size_bytes = offset
        return places

    def _share(self, segment: Segment, payloads: Sequence[bytes], start: int) -> int:
        """Return how many payloads from `start` fit into this segment, but at least one."""
        left_bytes = self._bounds.segment_bytes - segment.size_bytes
        count = 0
        for payload in payloads[start:]:
            left_bytes -= fmt.frame_bytes(len(payload))
            if left_bytes < 0:
                break
            count += 1
        return max(count, 1)

    def _take_ids(self, count: int) -> range:
        taken = range(self._next_id, self._next_id + count)
        self._next_id += count
        return taken

    def _writable(self, payload_bytes: int) -> Segment:
        """Return the segment for the next frame. A full segment is synced, and a new one is started."""
        current = self._current
        if current is not None:
            if current.size_bytes + fmt.frame_bytes(payload_bytes) <= self._bounds.segment_bytes:
                return current
            self._sync_current()
        return self._begin_segment()

    def _begin_segment(self) -> Segment:
        sequence = self._next_sequence
        self._next_sequence += 1  # even if this attempt fails, because it may leave a partial file
        path = segment_path(self._directory, sequence)
        self._current = None
        fd = None
        try:
            fd = self._files.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
            payload = fmt.begin_payload(self._begin_of_next(sequence))
            frame = fmt.header(sequence, 0, fmt.BEGIN, 0, payload) + payload
            self._files.write(fd, frame)
            self._files.fsync(fd)
            self._files.fsync_dir(self._directory)
        except OSError as error:
            if fd is not None:
                self._files.close(fd)
                with suppress(OSError):
                    self._files.unlink(path)
            raise self._fail(error) from error
        self._current = Segment(sequence, path, fd, size_bytes=len(frame), durable_bytes=len(frame))
        self._next_id = sequence << _ID_SHIFT
        self._table.add(self._current)
        return self._current

    def _begin_of_next(self, sequence: int) -> fmt.Begin:
        ends = self._table.ends()
        if ends is None:
            return fmt.Begin(oldest=sequence, previous=0, previous_bytes=0)
        oldest, newest = ends
        return fmt.Begin(oldest.sequence, newest.sequence, newest.size_bytes)

    def _write_releases(self) -> None:
        """Write the queued frames that mark entries as delivered. After a failure they remain queued."""
        if not self._unwritten:
            return
        payloads = fmt.release_payloads(self._unwritten)
        self._write_all(fmt.RELEASE, payloads, range(len(payloads)))
        self._unsynced_releases += self._unwritten
        self._unwritten = []

    def _sync_current(self) -> None:
        current = self._current
        if current is None or current.durable_bytes == current.size_bytes:
            return
        try:
            self._files.fdatasync(current.fd)
        except OSError as error:
            raise self._fail(error) from error
        current.durable_bytes = current.size_bytes

    def _fail(self, error: OSError) -> WalWriteFailedError:
        """Discard everything that is not known to be durable, and stop writing to the current segment."""
        failed, self._current = self._current, None
        if failed is not None:
            with suppress(OSError):
                self._files.ftruncate(failed.fd, failed.durable_bytes)  # else the next begin frame records the length
            failed.size_bytes = failed.durable_bytes
        lost_ids = tuple(self._group)
        self._group.clear()
        for entry_id, place in self._table.forget(lost_ids).items():
            if place.segment is not failed:
                self._unwritten.append(entry_id)  # it was synced with a full segment, so it needs a release frame
        self._unwritten += self._unsynced_releases
        self._unsynced_releases.clear()
        return WalWriteFailedError(error, self._directory, lost_ids)

    # Compaction

    def _move_forward(self, victim: Segment) -> bool:
        """Copy some live entries of a segment to the end of the log. Return True if none remain."""
        moved_ids: list[int] = []
        payloads: list[bytes] = []
        moved_bytes = 0
        finished = True
        for entry_id, place in self._table.live_in(victim):
            if moved_bytes + place.frame_bytes > MOVE_BYTES_MAX:
                finished = False
                break
            payload = self._payload_or_quarantine(entry_id, place)
            if payload is not None:
                moved_ids.append(entry_id)
                payloads.append(payload)
                moved_bytes += place.frame_bytes
        copies = self._write_all(fmt.ENTRY, payloads, moved_ids)
        self._sync_current()
        self._table.settle(copies)
        return finished

    def _remove(self, victim: Segment) -> None:
        """Durably record the log's new start, then delete the segment. Recovery repeats an unsynced deletion."""
        successor = self._table.after(victim) or self._next_sequence
        self._write_all(fmt.OLDEST, [b""], [successor])
        self._sync_current()
        self._table.retire(victim)
        self._files.unlink(victim.path)

    def _payload(self, entry_id: int, place: EntryPlace) -> bytes:
        segment = place.segment
        trouble = "cannot be read"
        with suppress_errno(errno.EIO):  # other errors may be transient, so the entry stays live
            raw = self._files.pread(segment.fd, place.frame_bytes, place.offset)
            frame = fmt.decode(segment.sequence, place.offset, raw)
            if frame is not None and frame.kind == fmt.ENTRY and frame.id == entry_id:
                return frame.payload
            trouble = "is damaged"
        message = (
            f"WAL entry {entry_id} {trouble} ({segment.path.name}, offset {place.offset}): check the disk, "
            "and put the artifact again if it is still there."
        )
        self._table.note_damage(entry_id, message)
        raise WalDamagedError(message)

    def _payload_or_quarantine(self, entry_id: int, place: EntryPlace) -> bytes | None:
        """Read an entry. A corrupt one is quarantined and listed by `damaged`, so that compaction can continue."""
        try:
            return self._payload(entry_id, place)
        except WalDamagedError as damage:
            message = str(damage)
        bad = fmt.BadRange(place.offset, place.offset + place.frame_bytes)
        where = quarantine(self._directory, self._files, place.segment, bad)
        self._table.note_damage(entry_id, f"{message} Its bytes: {where}.")
        self._table.forget([entry_id])
        return None
