"""Maps artifacts to their WAL entries, from append to release. Any thread may read it.

The contents of the oldest entries are cached until their release, because most are uploaded within a second. The others
are read from the WAL, with read-ahead if they are requested in order.
"""

import threading
from collections import Counter, deque
from collections.abc import Iterable

from protocol.effects import Entry, Inline
from protocol.multimap import Multimap
from protocol.values import Digest, Record, RecordKey
from storage.errors import StorageFailedError
from storage.wal.entries import EntryUnreadableError, decode_entry, inline_bytes
from storage.wal.log import Wal, WalDamagedError
from storage.wal.table import WalEntryNotLiveError

RECENT_BYTES_MAX = 8 << 20  # 800 artifacts of 10 KiB, more than are uploaded at once
RUN_BYTES = 256 << 10  # the size of one read-ahead
BESIDE = 2  # read ahead if at least every second entry is requested
AHEAD_BYTES_MAX = 4 << 20  # the read-ahead cache: one run for each of a dozen uploads
LATEST_MAX = 64  # somewhat more than the number of concurrent uploads


class PendingEntries:
    """Maps record keys to WAL entry ids, and digests to the entries that have their content inline."""

    def __init__(self, wal: Wal) -> None:
        self.wal = wal
        self._lock = threading.Lock()
        self._ids: dict[RecordKey, int] = {}
        self._protected: Counter[Digest] = Counter()
        self._inline: Multimap[Digest, int] = Multimap()  # names may share content; any live entry will do
        self._recent: dict[Digest, bytes] = {}
        self._recent_bytes = 0
        self._ahead: dict[Digest, bytes] = {}  # the read-ahead cache, evicted oldest first
        self._ahead_bytes = 0
        self._latest: deque[int] = deque(maxlen=LATEST_MAX)  # recently read entries; for a run, its last one

    def add(self, entry: Entry, entry_id: int) -> None:
        with self._lock:
            self._ids[entry.record.key] = entry_id
            self._protected[entry.record.digest] += 1
            if isinstance(entry.source, Inline):
                self._inline.add(entry.record.digest, entry_id)
                self._keep(entry.record.digest, entry.source.content)

    def forget(self, records: Iterable[Record]) -> list[int]:
        """Remove these records from the index, and return the ids of their entries."""
        ids = []
        with self._lock:
            for record in records:
                entry_id = self._ids.pop(record.key, None)
                if entry_id is not None:
                    ids.append(entry_id)
                    self._protected[record.digest] -= 1
                    if not self._protected[record.digest]:
                        del self._protected[record.digest]
                    self._forget_inline(record.digest, entry_id)
        return ids

    def protects(self, digest: Digest) -> bool:
        """Whether the write-ahead log still has an unreleased entry for this content digest."""
        with self._lock:
            return digest in self._protected

    def content(self, digest: Digest) -> bytes | None:
        """Return a small artifact's bytes from its WAL entry, or None. Raises StorageFailedError on a read error."""
        with self._lock:
            kept = self._recent.get(digest, self._ahead.get(digest))
            ids = self._inline.get(digest) if kept is None else ()
        trouble = ""
        for entry_id in ids:
            try:
                found = self._read(entry_id)
                source = decode_entry(found[0]).source
            except WalEntryNotLiveError:
                continue  # released in the meantime
            except (WalDamagedError, EntryUnreadableError, OSError) as error:
                trouble = str(error)
                continue
            if isinstance(source, Inline):
                if len(found) > 1:
                    self._remember([pair for pair in map(inline_bytes, found) if pair is not None])
                return source.content
        if trouble:
            raise StorageFailedError(f"the write-ahead log entry of {digest.hex()[:12]} cannot be read: {trouble}")
        return kept

    def _read(self, entry_id: int) -> list[bytes]:
        """Read a WAL entry. Read ahead only if access is sequential, because that costs ten times as much."""
        with self._lock:
            in_order = any(0 < entry_id - latest <= BESIDE for latest in self._latest)
            self._latest.append(entry_id)
        return self.wal.read_run(entry_id, RUN_BYTES) if in_order else [self.wal.read(entry_id)]

    def _remember(self, contents: list[tuple[Digest, bytes]]) -> None:
        """Cache the contents of a read-ahead for the next requests and for other receivers."""
        with self._lock:
            for digest, content in contents:
                if digest in self._inline and digest not in self._recent and digest not in self._ahead:
                    self._ahead[digest] = content
                    self._ahead_bytes += len(content)
            self._latest += self._inline.get(contents[-1][0])[-1:]
            while self._ahead_bytes > AHEAD_BYTES_MAX:
                self._ahead_bytes -= len(self._ahead.pop(next(iter(self._ahead))))

    def _forget_inline(self, digest: Digest, entry_id: int) -> None:
        self._inline.discard(digest, entry_id)
        if digest not in self._inline:
            self._recent_bytes -= len(self._recent.pop(digest, b""))
            self._ahead_bytes -= len(self._ahead.pop(digest, b""))

    def _keep(self, digest: Digest, content: bytes) -> None:
        """Cache a new entry's content unless the cache is full. Older entries stay, because they are uploaded first."""
        if digest not in self._recent and self._recent_bytes + len(content) <= RECENT_BYTES_MAX:
            self._recent[digest] = content
            self._recent_bytes += len(content)

    def __contains__(self, key: RecordKey) -> bool:
        with self._lock:
            return key in self._ids
