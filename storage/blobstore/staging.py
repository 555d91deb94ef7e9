"""The staging directory, which holds incoming content until it is published.

For each digest, `.spore/staging/<node>/` has the data (`<hex>`, preallocated if it has several chunks), the chunk list
(`.leaves`), the chunk map (`.map`) and hints (`.hints`). Temp files (`draft-<n>`) are discarded after a restart. The
agent's lock ensures that only one process uses the directory.

A file's name never proves its content: a small file is hashed again, and a large one has a map. A data file is created
only after any stale map of the same name is durably deleted, so a map never describes another file.
"""

import itertools
import math
import os
import re
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, chunk_digest, digest_of, root_digest, split_leaves
from protocol.clock import modified_ns
from protocol.errors import reason_of
from protocol.values import ChunkRange, Digest, Record
from storage.archive.tree import MODE_MASK, TreeMaker
from storage.blobstore.chunkmap import read_file
from storage.blobstore.partials import Chunk, ChunkedPartial, Partial, SmallPartial, sidecar
from storage.blobstore.safe_paths import discard_temp_file, entry_status, remove_if_there
from storage.blobstore.staged_bytes import StagedBytes, allocate, are_there, remove_parts
from storage.errors import NotReservedError, StoreError, WrongBytesError, storage_errors
from storage.files import FileLayer

STALE_SECONDS = 7 * 86_400  # a transfer that was not resumed for a week starts over
QUIET_SECONDS = 600  # when space is short, only newer leftovers are kept: they may be awaiting publication
OPEN_COMPLETE_MAX = 64  # complete partials kept open for publication, with one or two descriptors each
SIDECARS = ("map", "leaves", "hints")
NOTHING_MISSING = (ChunkRange(0, 0),)  # an empty tuple would mean that everything is missing
HEX = re.compile(r"[0-9a-f]{64}")


@dataclass(slots=True)
class _Group:
    """All staging files of one digest."""

    digest: Digest
    size_bytes: int = 0
    newest_seconds: float = 0.0
    paths: list[Path] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Reservation:
    """The result of a reservation, with one entry per offer item, as in `protocol.events.Reserved`.

    `missing[i]` has the chunk ranges to send: empty for all, `NOTHING_MISSING` for none. `refused[i]` is "" or the
    reason for the rejection.
    """

    missing: tuple[tuple[ChunkRange, ...], ...]
    refused: tuple[str, ...]


class Staging:
    """The staging directory of one node. Thread-safe."""

    def __init__(
        self, folder: Path, files: FileLayer, reuse: Callable[[ChunkedPartial], int] = lambda partial: 0
    ) -> None:
        """`reuse` copies locally stored chunks into a partial (see reuse.py)."""
        self._folder = folder
        self._files = files
        self._reuse = reuse
        self._lock = threading.RLock()
        self._open: dict[Digest, ChunkedPartial] = {}
        self._complete: OrderedDict[Digest, None] = OrderedDict()
        self._small: dict[Digest, tuple[Path, os.stat_result]] = {}  # written or verified in this run
        self._left_over: set[str] = set(files.listdir(folder))  # files from a previous run
        self._temp_files = itertools.count()
        self._staged_bytes = sum(group.size_bytes for group in self._groups())
        self._maps_unlinked = True  # the previous run may have unlinked a map without syncing the directory

    def path(self, digest: Digest) -> Path:
        small = self._small.get(digest)
        return self._folder / digest.hex() if small is None else small[0]

    def temp_file(self) -> Path:
        """Return a fresh temp path, after removing any file that a previous run left there."""
        with self._lock:
            path = self._folder / f"draft-{next(self._temp_files)}"
            with storage_errors("remove an old temp file in staging"):
                remove_if_there(self._files, path)
            return path

    def is_allocated(self, record: Record) -> bool:
        """Return whether a multi-chunk artifact is already preallocated. Raises WrongBytesError."""
        with self._lock, storage_errors(f"look for {record.name} in staging"):
            return record.digest in self._open or self._usable(record)

    def allocate(self, record: Record) -> None:
        """Preallocate the data file of a multi-chunk artifact, unless it exists."""
        if record.size <= CHUNK_BYTES:
            return
        with self._lock, storage_errors(f"allocate {record.size} bytes for {record.name}"):
            if record.digest not in self._open and not self._usable(record):
                self._create(record)

    def partial(self, record: Record) -> Partial:
        """Open a record's staging files to receive chunks. Space must be reserved first. Raises StoreError."""
        if record.size <= CHUNK_BYTES:
            return SmallPartial(
                record, self.here, lambda small, chunk: self.arrive_small([(small, chunk)], strict=True)
            )
        with self._lock, storage_errors(f"open {record.name} in staging"):
            shared = self._open.get(record.digest)
            if shared:
                if shared.record.size != record.size:
                    raise WrongBytesError(f"cannot receive {record.name}: two records disagree about the size")
                shared.users += 1
                self._complete.pop(record.digest, None)
                return shared
            if not self._usable(record):
                raise NotReservedError(f"no space was reserved for {record.name} before its data arrived")
            path = self.path(record.digest)
            staged = StagedBytes(self._files, path, record)
            try:
                partial = ChunkedPartial(self._files, path, staged, record, self._closed, self._reuse)
            except BaseException:
                staged.close()
                raise
            self._open[record.digest] = partial
            return partial

    def reading(self, digest: Digest) -> ChunkedPartial | None:
        """Open an artifact that is being received, for reading; None if there is none. The caller closes it."""
        with self._lock:
            partial = self._open.get(digest)
            if partial is not None:
                partial.users += 1
                self._complete.pop(digest, None)
            return partial

    @contextmanager
    def keeping(self, partial: ChunkedPartial) -> Iterator[bool]:
        """Yield whether an incoming artifact's staging files are still current. That holds throughout the block."""
        with self._lock:
            yield self._open.get(partial.record.digest) is partial

    def is_busy(self) -> bool:
        with self._lock:
            return any(not partial.complete for partial in self._open.values())

    def unpacked(self, digest: Digest) -> TreeMaker | None:
        """Hand over the files that were extracted while a directory artifact was received."""
        with self._lock:
            partial = self._open.get(digest)
        return partial.unpacking.taken() if partial is not None and partial.unpacking is not None else None

    def arrive_small(self, items: list[tuple[Record, Chunk]], strict: bool = False) -> list[tuple[Record, str]]:
        """Verify and write small artifacts, which publication syncs. Return the failures, or raise if `strict`."""
        failed: list[tuple[Record, str]] = []
        with self._lock:
            for record, content in items:
                try:
                    self._arrive_one(record, content)
                except StoreError as error:
                    if strict:
                        raise
                    failed.append((record, reason_of(error)))
        return failed

    def here(self, record: Record) -> bool:
        """Return whether a record's content is complete and verified in staging."""
        if record.size <= CHUNK_BYTES:
            if record.digest.hex() not in self._left_over:  # lock-free: the next batch holds the lock while it writes
                return record.digest in self._small
            with self._lock:
                return record.digest in self._small or self._recognise_small(record)
        with suppress(StoreError), closing(self.partial(record)) as partial:
            return partial.complete
        return False

    def small_status(self, digest: Digest) -> os.stat_result | None:
        """Return the cached stat of a small artifact's file, which only spore modifies."""
        small = self._small.get(digest)
        return None if small is None else small[1]

    def forget(self, digest: Digest) -> None:
        """Delete all staging files of a digest. Open descriptors remain valid."""
        if (small := self._small.get(digest)) and digest not in self._open:
            try:  # delete the file first: while the entry exists, no thread writes the file again
                remove_if_there(self._files, small[0])
            finally:
                self._small.pop(digest, None)
            return
        with self._lock:
            path, small = self.path(digest), self._small.pop(digest, None)
            self._complete.pop(digest, None)
            shared = self._open.pop(digest, None)
            if shared and shared.users == 0:
                shared.release()
            if not small:
                status = entry_status(self._files, path)
                self._staged_bytes -= status.st_size if status and status.st_size > CHUNK_BYTES else 0
                remove_parts(self._files, path)
                for suffix in SIDECARS:
                    removed = remove_if_there(self._files, sidecar(path, suffix))
                    self._maps_unlinked |= removed and suffix == "map"
            remove_if_there(self._files, path)

    def leaves(self, record: Record) -> Sequence[Digest] | None:
        """Return a staged artifact's chunk list; None if the artifact is small or not staged."""
        with suppress(StoreError), closing(self.partial(record)) as partial:
            return partial.leaves()
        return None

    def distrust(self, digest: Digest) -> None:
        """After a failed sync, count the unsynced chunks, or the whole small artifact, as missing."""
        with self._lock:
            partial = self._open.get(digest)
            if partial:
                partial.distrust()
                return
            gone = [sidecar(self.path(digest), "hints")]
            if self._small.pop(digest, None):
                gone.append(self.path(digest))
            for path in gone:
                discard_temp_file(self._files, path)

    @property
    def staged_bytes(self) -> int:
        """The bytes allocated for multi-chunk artifacts. Small ones leave staging within a second."""
        return self._staged_bytes

    def sweep(self, now_seconds: float, starting: bool = True) -> int:
        """Delete downloads that were idle for a week and, at startup, old temp files. Return the bytes freed."""
        with self._lock, storage_errors("sweep staging"):
            if starting:
                self._remove_temp_files()
            stale = [g for g in self._groups() if now_seconds - g.newest_seconds > STALE_SECONDS]
            return self._remove(stale)

    def make_space(self, need_bytes: int, now_seconds: float) -> int:
        """Delete the oldest idle downloads until `need_bytes` are freed. Return the bytes freed."""
        with self._lock, storage_errors("free space in staging"):
            quiet = [g for g in self._groups() if now_seconds - g.newest_seconds > QUIET_SECONDS]
            return self._remove(quiet, need_bytes)

    def trim(self, bytes_max: int, now_seconds: float, coming_bytes: int = 0) -> int:
        """Delete the oldest idle downloads while staging exceeds a limit. Return the bytes freed.

        The largest download does not count, so that one of any size can be resumed.
        """
        excess_bytes = self._staged_bytes + coming_bytes - bytes_max
        if excess_bytes <= 0:
            return 0
        with self._lock, storage_errors("free space in staging"):
            excess_bytes -= max([coming_bytes, *(group.size_bytes for group in self._groups())])
            return self.make_space(excess_bytes, now_seconds)

    def close(self) -> None:
        """Save the progress of all incoming artifacts and close those that are not in use, at shutdown."""
        with self._lock:
            for digest, partial in list(self._open.items()):
                with suppress(StoreError):
                    partial.mark()
                if partial.users == 0:
                    self._release(digest)

    def _closed(self, partial: ChunkedPartial) -> None:
        with self._lock:
            digest = partial.record.digest
            partial.users -= 1
            if partial.users:
                return
            if self._open.get(digest) is not partial:
                partial.release()  # it was published and forgotten while still open
            elif partial.complete:
                self._complete[digest] = None  # stays open, so that publication need not load it again
                while len(self._complete) > OPEN_COMPLETE_MAX:
                    self._release(next(iter(self._complete)))
            else:
                self._release(digest)

    def _release(self, digest: Digest) -> None:
        self._complete.pop(digest, None)
        self._open.pop(digest).release()

    def _usable(self, record: Record) -> bool:
        """Return whether the data file exists, has its full size and has no other hard link."""
        path = self.path(record.digest)
        status = entry_status(self._files, path)
        if status is None or status.st_nlink != 1:
            return False
        if status.st_size == record.size:
            return are_there(self._files, path, record)
        packed = read_file(self._files, sidecar(path, "leaves"), status.st_size)
        if packed and root_digest(status.st_size, split_leaves(packed)) == record.digest:
            raise WrongBytesError(
                f"{record.name} is recorded with {record.size} bytes, which contradicts its chunk list"
            )
        return False

    def _create(self, record: Record) -> None:
        self.forget(record.digest)
        if self._maps_unlinked:
            self._files.fsync_dir(self._folder)
            self._maps_unlinked = False
        allocate(self._files, self.path(record.digest), record)
        self._staged_bytes += record.size

    def _arrive_one(self, record: Record, content: Chunk) -> None:
        if record.size > CHUNK_BYTES or len(content) != record.size or not _is_of(record, content):
            raise WrongBytesError(f"received wrong bytes for {record.name}, not those of its digest; discarded them")
        if record.digest in self._small:
            return
        path = self.path(record.digest)
        with storage_errors(f"write {record.name} to staging"):
            fd = self._create_small(path, record.mode & MODE_MASK)
            try:
                self._files.write(fd, content)
                self._files.futime_ns(fd, modified_ns(record))
                self._small[record.digest] = (path, self._files.fstat(fd))
            finally:
                self._files.close(fd)

    def _create_small(self, path: Path, mode: int) -> int:
        """Create a file, replacing a rare leftover. Using the final mode at once saves three system calls per file."""
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        try:
            return self._files.open(path, flags, mode)
        except FileExistsError:
            remove_if_there(self._files, path)
            return self._files.open(path, flags, mode)

    def _recognise_small(self, record: Record) -> bool:
        """Hash a small file from a previous run. A file with another hard link may be published, so it is not used."""
        path = self.path(record.digest)
        status = entry_status(self._files, path)
        if status is None or status.st_nlink != 1 or status.st_size != record.size:
            return False
        content = read_file(self._files, path, CHUNK_BYTES)
        if content is None or digest_of(content)[0] != record.digest:
            return False
        self._small[record.digest] = (path, status)
        return True

    def _remove_temp_files(self) -> None:
        for name in self._files.listdir(self._folder):
            if name.startswith("draft-") or name.endswith(".new"):
                remove_if_there(self._files, self._folder / name)
        for group in self._groups():
            if not any(path.name == group.digest.hex() for path in group.paths):
                self._remove([group])  # sidecars without a data file

    def _groups(self) -> list[_Group]:
        """Return the staged digests, least recently modified first."""
        groups: dict[str, _Group] = {}
        for name in self._files.listdir(self._folder):
            stem = name.partition(".")[0]
            status = entry_status(self._files, self._folder / name) if HEX.fullmatch(stem) else None
            if status:
                group = groups.setdefault(stem, _Group(bytes.fromhex(stem)))
                group.size_bytes += status.st_size if name == stem and status.st_size > CHUNK_BYTES else 0
                group.newest_seconds = max(group.newest_seconds, status.st_mtime)
                group.paths.append(self._folder / name)
        return sorted(groups.values(), key=lambda group: (group.newest_seconds, group.digest))

    def _remove(self, groups: list[_Group], need_bytes: float = math.inf) -> int:
        freed_bytes = 0
        for group in groups:
            if freed_bytes >= need_bytes:
                break
            if group.digest not in self._open and group.digest not in self._small:
                self.forget(group.digest)
                freed_bytes += group.size_bytes
        return freed_bytes


def _is_of(record: Record, content: Chunk) -> bool:
    """Return whether content of at most one chunk matches the record's digest."""
    leaves = [chunk_digest(content)] if len(content) else []
    return root_digest(record.size, leaves) == record.digest
