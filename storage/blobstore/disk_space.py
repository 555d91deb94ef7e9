"""Enforces the disk limits and tracks reservations.

Usage is used / (used + available), as in df: blocks reserved for root count as neither. Each percentage also applies to
inodes, if the file system reports them. A cap in percent, `min_free_bytes` and the optional `max_bytes` limit replicas.
A reservation counts until its blocks are allocated, after which the file system reports them. If usage cannot be
measured, nothing is accepted.

The limits that the user has not set give way to this node's own data, and to replicas that have no other copy
(`protocol.replication.only_copies`).

Speculative uploads and cached delta bases use space only far from every limit, and are dropped before any decision that
they could affect. The trash is evicted before them, and only as far as needed.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple, Protocol

from protocol.errors import Code, Limit, Reason
from protocol.fleet import RESUME_POINTS, Routing
from protocol.messages import with_room
from protocol.retention.collector.margins import RESERVED_SAVES
from protocol.retention.space.headroom import needed_bytes
from protocol.values import Digest
from storage.blobstore.copy_budget import CopyBudget
from storage.errors import NoSpaceError
from storage.files import FileLayer

RESUME_SHARE = 8  # replicas are accepted again an eighth of `min_free_bytes` above where they stopped
DEFAULTS = Routing()  # `protocol.fleet` defines the default thresholds
BLOCK_BYTES = 4096  # files occupy whole blocks, which matters for many small files
FEASIBLE_SLACK_BYTES = 16 * BLOCK_BYTES  # sizes in the trash are estimates; in doubt, the trash is evicted
QUOTA_SECONDS = 15.0  # a sender retries a failed upload after 10 s; later, a write tests whether there is room again
QUOTA_REACHED = Reason(Code.DISK_FULL, "this node holds its limit of data: its disk quota is used up", limit=Limit.DISK)
UNMEASURED = Reason(Code.STORE_UNAVAILABLE, "the free space of the disk cannot be measured")
FILE_INODES = 2  # of a replica or a trash entry: its file, and a link or a record
SMALL_BYTES = 8 << 20  # a pack of small files, or the pages of some commits; it is deleted once it is sent
SMALL_STREAM_BYTES = 64 << 20  # a stream of unknown length counts as small until it has this size
ALLOWANCE_BYTES = 1 << 20  # about a hundred small files; other programs may use as much between two checks


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """Disk usage from statvfs, or from fixed numbers in tests and the demo."""

    used_bytes: int
    available_bytes: int
    used_inodes: int = 0
    total_inodes: int = 0  # 0 if the file system has no limit on them

    @property
    def total_bytes(self) -> int:
        return self.used_bytes + self.available_bytes

    @property
    def used_percent(self) -> float:
        return 100.0 * self.used_bytes / self.total_bytes if self.total_bytes else 100.0

    def inode_percent(self, more_inodes: int = 0) -> float:
        return 100.0 * (self.used_inodes + more_inodes) / self.total_inodes if self.total_inodes else 0.0

    def inodes_above(self, percent: float) -> int:
        """Return how many inodes must be freed to reach a percentage. It is not positive if none must."""
        return self.used_inodes - int(self.total_inodes * percent / 100.0)


@dataclass(frozen=True, slots=True)
class DiskLimits:
    """The thresholds from the hosts file. `max_bytes` limits the replicas stored for other nodes, unless None."""

    cap_percent: float = DEFAULTS.disk_cap_percent
    min_free_bytes: int = DEFAULTS.min_free_bytes
    max_bytes: int | None = DEFAULTS.max_bytes
    emergency_disk_percent: float = DEFAULTS.emergency_disk_percent
    only_copy_cap_percent: float = 0.0  # replaces a lower cap for replicas that have no other copy
    own_min_free_bytes: int | None = None  # replaces `min_free_bytes` for those and for local data, unless None

    @property
    def small_min_free_bytes(self) -> int:
        """The space that even small local data must leave: none, unless the user has set `min_free_bytes`."""
        return self.min_free_bytes if self.own_min_free_bytes is None else 0

    @property
    def emergency_percent(self) -> float:
        """The disk usage at which replicas are evicted: at least 2 points above the cap, which only rejects them."""
        return max(self.emergency_disk_percent, self.cap_percent + RESUME_POINTS)

    @classmethod
    def of(cls, routing: Routing) -> DiskLimits:
        return cls(
            routing.disk_cap_percent,
            routing.min_free_bytes,
            routing.max_bytes,
            routing.emergency_disk_percent,
            routing.only_copy_cap_percent,
            None if routing.own_min_free_bytes == routing.min_free_bytes else routing.own_min_free_bytes,
        )


@dataclass(frozen=True, slots=True)
class DiskState:
    """A snapshot of the disk state, for the core (`DiskChanged`) and `spore status`."""

    accepting: bool
    local: bool
    used_percent: float  # of the bytes or of the inodes, whichever is higher
    cap_percent: float
    capacity_bytes: int
    used_bytes: int
    reserved_bytes: int
    held_bytes: int = 0  # replicas stored for other nodes
    max_bytes: int | None = None
    excess_bytes: int = 0  # bytes to free to end an emergency; 0 if there is none
    trouble: str = ""  # why the store rejects replicas regardless of free space
    trash_bytes: int = 0  # a part of `used_bytes`
    is_by_inodes: bool = False  # `used_percent` is that of the inodes
    only_copy_cap_percent: float = 0.0


class Cache(Protocol):
    """A cache that is dropped when space is short. True while it is not empty."""

    def __bool__(self) -> bool: ...

    def drop_all(self) -> None: ...


class TrashSize(NamedTuple):
    """The disk space that the trash uses, and the part of it that counts against `max_bytes`."""

    total_bytes: int
    replica_bytes: int
    entry_count: int = 0


class Evictable(Protocol):
    """The part of `storage.blobstore.trash.Trash` that `DiskSpace` calls, under its own lock."""

    reserve_bytes: int  # stay free for the next saves of the trainers on this disk

    def size(self, exact: bool = False) -> TrashSize: ...

    def evict(self, size_bytes: int, replicas_only: bool = False) -> bool: ...


@dataclass(slots=True)
class _Reservation:
    size_bytes: int
    pending_bytes: int  # not yet allocated; 0 once the file system reports the blocks
    transfers: set[int] = field(default_factory=set)


def disk_usage(files: FileLayer, path: Path) -> DiskUsage | None:
    """Return the usage of a path's file system; None if it cannot be measured."""
    try:
        status = files.statvfs(path)
    except OSError:
        return None
    used_bytes = (status.f_blocks - status.f_bfree) * status.f_frsize
    used_inodes = max(0, status.f_files - status.f_ffree)  # some network file systems state more free ones than exist
    usage = DiskUsage(used_bytes, status.f_bavail * status.f_frsize, used_inodes, status.f_files)
    return usage if usage.total_bytes > 0 else None


class DiskSpace:
    """Tracks reservations, and whether replicas and local data are accepted. Thread-safe.

    The callbacks run under the lock. `usage` returns None if unknown. `held_bytes` returns the size of the stored
    replicas, for `max_bytes`. `trouble` returns why the store rejects replicas, or ""; local puts may still fit in the
    WAL.
    """

    def __init__(
        self,
        limits: DiskLimits,
        usage: Callable[[], DiskUsage | None],
        held_bytes: Callable[[], int] = lambda: 0,
        trouble: Callable[[], str] = lambda: "",
        is_unsent: Callable[[Digest], bool] = lambda digest: False,
        is_final_flush: Callable[[], bool] = lambda: False,
    ) -> None:
        self._limits = limits
        self._usage = usage
        self._held_bytes = held_bytes
        self._get_trouble = trouble
        self._trouble = ""  # as of the last `state` call
        self._lock = threading.Lock()
        self._counts_lock = threading.Lock()  # never held across disk I/O, so the event loop may take it
        self._reservations: dict[Digest, _Reservation] = {}
        self._pending_bytes = 0  # running totals of the reservations, so that a check takes constant time
        self._reserved_bytes = 0
        self._accepting = True
        self._has_min_free = True
        self._emergency = False
        self._full_until = 0.0  # monotonic
        self._uncounted: dict[Digest, int] = {}  # published replicas that `held_bytes` does not include yet
        self._uncounted_bytes = 0
        self._speculative_bytes: Callable[[], int] = lambda: 0
        self._caches: tuple[Cache, ...] = ()
        self._requested: list[Digest] = []  # once for each waiting request
        self.budget = CopyBudget(is_unsent, is_final_flush)
        self.trash: Evictable | None = None
        self.trash_bytes = 0  # as of the last measurement

    def register_caches(self, speculative_bytes: Callable[[], int], *spares: Cache) -> None:
        """Register the caches to drop when space is short, and a getter for the size of speculative uploads."""
        self._speculative_bytes, self._caches = speculative_bytes, spares

    @contextmanager
    def requested(self, digest: Digest) -> Iterator[None]:
        """Exempt a user's download from the limits on replicas. `min_free_bytes` still applies. Never blocks."""
        with self._counts_lock:
            self._requested.append(digest)
        try:
            yield
        finally:
            with self._counts_lock:
                self._requested.remove(digest)

    def can_spare(self, size_bytes: int) -> bool:
        """Return whether caches may grow by this many bytes without nearing a disk limit."""
        with self._lock:
            return not self._trouble and self._is_ample(self._usage(), size_bytes)

    def fits_trash(self, size_bytes: int) -> bool:
        """Return whether a copy of this size could stay in the trash. The cap limits only replicas."""
        with self._lock:
            return self._fits_beside(self._usage(), size_bytes, 0)

    def _fits_beside(self, usage: DiskUsage | None, kept_bytes: int, coming_bytes: int) -> bool:
        """Whether a trash entry could stay, which is either copied there or replaced by a replica of its size."""
        own_bytes = kept_bytes - coming_bytes
        size = TrashSize(kept_bytes, 0)
        return usage is not None and not self._shortage(usage, size, coming_bytes, own_bytes, self._limits)[0]

    def make_room_for_file(self, size_bytes: int) -> bool:
        """Evict trash for a plain file, and return whether that fits below the cap. `max_bytes` counts only copies."""
        with self._lock:
            usage = self._measure([size_bytes], 0, self._limits)
            if usage is None or self._trouble:
                return False
            limits = replace(self._limits, max_bytes=None)
            return size_bytes <= self._replica_room(usage, 0, limits) and usage.inode_percent() < limits.cap_percent

    def refusal(self, size_bytes: int) -> str:
        """Return why a replica of this size would be rejected even with an empty trash, or "". Changes nothing."""
        with self._lock:
            usage = self._usage()
            if usage is not None:
                used_bytes = usage.used_bytes - self.trash_bytes
                usage = replace(usage, used_bytes=used_bytes, available_bytes=usage.total_bytes - used_bytes)
            return self._refusal(usage, -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES, self._limits, self._accepting)

    def set_limits(self, limits: DiskLimits) -> None:
        self._limits = limits  # one reference, so the event loop need not wait for the lock

    def note_quota_reached(self) -> None:
        """Free the caches and half of the trash, because the shortage is unknown. Without trash, refuse replicas."""
        with self._lock:
            for cache in self._caches:
                cache.drop_all()
            if self.trash is None or not self.trash.evict(self.trash.size().total_bytes // 2):
                self._full_until = time.monotonic() + QUOTA_SECONDS

    def state(self) -> DiskState:
        with self._lock:
            usage = self._measure((), 0, self._limits)
            self._trouble = self._get_trouble()
            self._decide(usage)
            seen = usage or DiskUsage(0, 0)
            inode_percent = seen.inode_percent()
            return DiskState(
                self._accepting,
                usage is not None and (self._has_min_free or not self._limits.small_min_free_bytes),
                max(seen.used_percent, inode_percent),
                self._limits.cap_percent,
                seen.total_bytes,
                seen.used_bytes,
                self._pending_bytes,
                self._held_bytes() + self._uncounted_bytes,
                self._limits.max_bytes,
                self._excess_bytes(usage),
                self._trouble,
                min(self.trash_bytes, seen.used_bytes),
                inode_percent > seen.used_percent,
                self._limits.only_copy_cap_percent,
            )

    def reserve(self, transfer: int, digest: Digest, size_bytes: int, only_copies: Collection[Digest] = ()) -> str:
        """Reserve space for an incoming replica. Return "" on success, else the reason for the rejection."""
        return self.reserve_many(transfer, [(digest, size_bytes)], only_copies)[0]

    def reserve_many(
        self, transfer: int, sizes: Sequence[tuple[Digest, int]], only_copies: Collection[Digest] = ()
    ) -> list[str]:
        """Reserve space for several replicas. Return "" or a rejection reason for each.

        Those of `only_copies` that do not fit are tried again without the built-in limits.
        """
        with self._lock:
            answers = self._reserve_all(transfer, sizes, self._limits, has_hysteresis=True)
            refused = [(digest, size) for digest, size in sizes if answers[digest] and digest in only_copies]
            if refused and (limits := self._only_copy_limits()) != self._limits:
                answers |= self._reserve_all(transfer, refused, limits, has_hysteresis=False)
            return [answers[digest] for digest, _ in sizes]

    def _only_copy_limits(self) -> DiskLimits:
        """Return the limits for data that has no other copy. Above the cap, it leaves room for the next saves."""
        limits = replace(self._limits, min_free_bytes=self._own_min_free_bytes())
        if limits.only_copy_cap_percent <= limits.cap_percent:
            return limits
        min_free_bytes = max(limits.min_free_bytes, self._next_saves_bytes())
        return replace(limits, cap_percent=limits.only_copy_cap_percent, min_free_bytes=min_free_bytes)

    def _own_min_free_bytes(self) -> int:
        """Return the space that local data must leave. The built-in limit stays as far as the next saves need it."""
        limits = self._limits
        own_bytes = limits.own_min_free_bytes or limits.min_free_bytes
        return min(limits.min_free_bytes, max(own_bytes, self._next_saves_bytes()))

    def _next_saves_bytes(self) -> int:
        return needed_bytes(self.trash.reserve_bytes // RESERVED_SAVES) if self.trash else 0

    def _reserve_all(
        self, transfer: int, sizes: Sequence[tuple[Digest, int]], limits: DiskLimits, has_hysteresis: bool
    ) -> dict[Digest, str]:
        """Reserve space within some limits, measuring the disk once."""
        with self._counts_lock:
            requested = {*self._requested}
        replicas = [size_bytes + BLOCK_BYTES for digest, size_bytes in sizes if digest not in requested]
        download_bytes = sum(size_bytes + BLOCK_BYTES for digest, size_bytes in sizes if digest in requested)
        usage = self._measure(replicas, download_bytes, limits)
        answers = {}
        for digest, size_bytes in sizes:
            whole_bytes = -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES
            self._decide(usage)
            if digest in self._reservations:
                answers[digest] = ""
            elif digest in requested:
                answers[digest] = self._download_refusal(usage, whole_bytes)
            else:
                answers[digest] = self._refusal(usage, whole_bytes, limits, self._accepting or not has_hysteresis)
            if not answers[digest]:
                self._add_reservation(transfer, digest, whole_bytes)
        return answers

    def _add_reservation(self, transfer: int, digest: Digest, size_bytes: int) -> None:
        if digest not in self._reservations:
            self._reservations[digest] = _Reservation(size_bytes, size_bytes)
            self._pending_bytes += size_bytes
            self._reserved_bytes += size_bytes
        self._reservations[digest].transfers.add(transfer)

    def _replica_room(self, usage: DiskUsage, trash_bytes: int, limits: DiskLimits) -> int:
        """Return the bytes of replicas that would fit with an empty trash. It is negative above a limit."""
        limit_bytes = min(usage.total_bytes - limits.min_free_bytes, int(usage.total_bytes * limits.cap_percent / 100))
        room_bytes = limit_bytes - usage.used_bytes - self._pending_bytes + trash_bytes
        if limits.max_bytes is None:
            return room_bytes
        return min(room_bytes, limits.max_bytes - self._held_and_reserved_bytes())

    def allocated(self, digest: Digest) -> None:
        """Note that a reservation's blocks are allocated, so the file system now reports them."""
        with self._lock:
            known = self._reservations.get(digest)
            if known:
                self._pending_bytes -= known.pending_bytes
                known.pending_bytes = 0

    def release(self, transfer: int, digest: Digest | None = None) -> None:
        """Release a transfer's reservation for one digest, or for all."""
        with self._lock:
            self._release(transfer, digest)

    def release_at_once(self, transfer: int) -> bool:
        """Release a transfer's reservations without blocking. Return False and do nothing if the lock is held."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            self._release(transfer, None)
        finally:
            self._lock.release()
        return True

    def _release(self, transfer: int, digest: Digest | None) -> None:
        for each in self._reservations.keys() & {digest} if digest else [*self._reservations]:
            transfers = self._reservations[each].transfers
            transfers.discard(transfer)
            if not transfers:
                self._empty_reservation(each)
                del self._reservations[each]

    def _empty_reservation(self, digest: Digest) -> None:
        if known := self._reservations.get(digest):
            self._pending_bytes -= known.pending_bytes
            self._reserved_bytes -= known.size_bytes
            known.pending_bytes = known.size_bytes = 0

    def published(self, sizes: Mapping[Digest, int]) -> None:
        """Count just-stored replicas against `max_bytes` until the manifest's total includes them.

        Their reservations stop counting, or a writer could delete history because of a needless refusal.
        """
        with self._lock, self._counts_lock:
            for digest, size_bytes in sizes.items():
                self._empty_reservation(digest)
                self._uncounted_bytes += size_bytes - self._uncounted.get(digest, 0)
                self._uncounted[digest] = size_bytes

    def uncounted(self) -> frozenset[Digest]:
        with self._counts_lock:
            return frozenset(self._uncounted)

    def counted(self, digests: Iterable[Digest]) -> int:
        """Stop counting these replicas separately, because the manifest's total has them. Return the others' size."""
        with self._counts_lock:
            self._uncounted_bytes -= sum(self._uncounted.pop(digest, 0) for digest in digests)
            return self._uncounted_bytes

    def require_local(
        self, size_bytes: int, file_count: int = 0, is_optional: bool = False, written_bytes: int = 0
    ) -> None:
        """Raise NoSpaceError unless this many local bytes fit, and the files of a directory if it is one.

        Small data may take more (`copy_budget`), unless it `is_optional`: a copy that a hard link could replace.
        `written_bytes` is the part of the same stream that is on the disk already.
        """
        with self._lock:
            usage = self._measure((), size_bytes, self._limits)
            self._decide(usage)
            if usage is None:
                raise NoSpaceError("the free space of the disk cannot be measured; check that the root is mounted")
            limits = self._limits
            free_bytes = usage.available_bytes - self._pending_bytes - size_bytes
            keep_bytes = self._own_min_free_bytes()
            is_small = size_bytes <= SMALL_BYTES and written_bytes < SMALL_STREAM_BYTES and not is_optional
            if is_small and not limits.small_min_free_bytes:
                keep_bytes = self.budget.keep_bytes(free_bytes, keep_bytes, self._next_saves_bytes(), written_bytes)
            missing = keep_bytes - free_bytes
            if missing > 0 or (limits.small_min_free_bytes and not self._has_min_free):
                raise NoSpaceError(
                    f"the disk has {usage.available_bytes} bytes free, and {keep_bytes} must stay free: "
                    f"{max(1, missing)} bytes are lacking; free space or lower min_free_bytes"
                )
            if (file_count or is_optional) and usage.inode_percent(file_count) > limits.emergency_percent:
                raise NoSpaceError(f"the disk has too few inodes for {file_count or 1} files; delete some files")

    def trim_trash(self) -> None:
        """Delete trash entries until the disk is within its limits. Call this after adding to the trash."""
        with self._lock:
            self._usage_after_eviction((), 0, self._limits)

    def make_room_beside_trash(self, size_bytes: int) -> bool:
        """Evict trash so that a file can stay there while it is rebuilt. Return whether the disk has room for both."""
        with self._lock:
            usage = self._usage_after_eviction([size_bytes], 0, self._limits)
            return self._fits_beside(usage, size_bytes, size_bytes)

    def _usage_after_eviction(self, coming: Sequence[int], own_bytes: int, limits: DiskLimits) -> DiskUsage | None:
        """Measure the disk, after evicting as much trash as these replicas and local bytes need."""
        if self.trash is None:
            return self._usage()
        size = self.trash.size()  # waits for a deletion in progress, so that the measurement reflects it
        usage = self._usage()
        if usage is None or not any(self._shortage(usage, size, sum(coming), own_bytes, limits)):
            return usage
        known, size = size, self.trash.size(exact=True)
        usage = usage if size == known else self._usage()
        while usage is not None and size.total_bytes:
            feasible = self._feasible(usage, size, coming, own_bytes, limits)
            disk_bytes, replica_bytes = self._shortage(usage, size, *feasible, limits)
            if not (self.trash.evict(replica_bytes, replicas_only=True) or self.trash.evict(disk_bytes)):
                break
            size, usage = self.trash.size(), self._usage()
        return usage

    def _feasible(
        self, usage: DiskUsage, size: TrashSize, coming: Sequence[int], own_bytes: int, limits: DiskLimits
    ) -> tuple[int, int]:
        """Return the replica and local bytes that could fit with an empty trash; others must cause no eviction."""
        used_bytes = usage.used_bytes + self._pending_bytes - size.total_bytes - FEASIBLE_SLACK_BYTES
        local_max = usage.total_bytes - used_bytes - self._own_min_free_bytes()
        replica_max = self._replica_room(usage, size.total_bytes, limits) + FEASIBLE_SLACK_BYTES
        return sum(each for each in coming if each <= replica_max), own_bytes if own_bytes <= local_max else 0

    def _shortage(
        self, usage: DiskUsage, size: TrashSize, coming_bytes: int, own_bytes: int, limits: DiskLimits
    ) -> tuple[int, int]:
        """How much trash to evict for the disk's limits, and how much of the replicas in it for `max_bytes`.

        The cap evicts trash only for a replica that then fits, or if the trash has the inodes that exceed it. The trash
        never causes an emergency, and leaves room for the trainers. It also never exceeds the free space, which a
        program needs between two measurements.
        """
        used_bytes = usage.used_bytes + self._pending_bytes + coming_bytes
        free_bytes = usage.total_bytes - used_bytes - own_bytes
        safe_percent = limits.emergency_percent - RESUME_POINTS
        percent = limits.cap_percent if coming_bytes else safe_percent
        over_cap = used_bytes + 1 - int(usage.total_bytes * percent / 100.0)
        over_inodes = usage.inodes_above(limits.cap_percent - RESUME_POINTS)
        if over_inodes > FILE_INODES * size.entry_count:
            over_inodes = usage.inodes_above(safe_percent)
        reserve_bytes = self.trash.reserve_bytes if self.trash else 0
        under_min = limits.min_free_bytes + limits.min_free_bytes // RESUME_SHARE + reserve_bytes - free_bytes
        over_free = (size.total_bytes - free_bytes + 1) // 2
        held_bytes = self._held_and_reserved_bytes() + coming_bytes + size.replica_bytes
        over_max = 0 if limits.max_bytes is None else held_bytes - limits.max_bytes
        return max(0, over_cap, over_inodes * BLOCK_BYTES, under_min, over_free), max(0, over_max)

    def _measure(self, coming: Sequence[int], own_bytes: int, limits: DiskLimits) -> DiskUsage | None:
        """Measure the disk, after dropping the trash and caches that could keep these bytes from fitting."""
        kept = any(self._caches)  # check first: the disk still reports caches that are being dropped
        usage = self._usage_after_eviction(coming, own_bytes, limits)
        self.trash_bytes = self.trash.size().total_bytes if self.trash else 0
        if kept and not self._is_ample(usage, sum(coming), own_bytes):
            for spare in self._caches:
                spare.drop_all()
            return self._usage()
        return usage

    def _is_ample(self, usage: DiskUsage | None, coming_bytes: int, own_bytes: int = 0) -> bool:
        """Return whether the disk stays clear of every limit, hysteresis included, after adding these bytes."""
        if usage is None:
            return False
        limits, used_bytes = self._limits, usage.used_bytes + self._pending_bytes + coming_bytes
        held_bytes = self._held_and_reserved_bytes() + self._speculative_bytes() + coming_bytes
        return (
            100.0 * used_bytes / usage.total_bytes < limits.cap_percent - RESUME_POINTS
            and usage.inode_percent() < limits.cap_percent - RESUME_POINTS
            and usage.total_bytes - used_bytes - own_bytes >= limits.min_free_bytes * (1 + 1 / RESUME_SHARE)
            and (limits.max_bytes is None or held_bytes < limits.max_bytes)
        )

    def _download_refusal(self, usage: DiskUsage | None, size_bytes: int) -> str:
        if usage is None or self._trouble:
            return self._trouble or UNMEASURED
        free_bytes = usage.available_bytes - self._pending_bytes
        if free_bytes - size_bytes >= self._limits.min_free_bytes:
            return ""
        why = f"it must pass through the data directory, which needs {size_bytes} bytes but has {free_bytes} free"
        return Reason(Code.DISK_FULL, f"{why}, and min_free_bytes is {self._limits.min_free_bytes}; free space there")

    def _refusal(self, usage: DiskUsage | None, size_bytes: int, limits: DiskLimits, is_open: bool) -> str:
        """Return why a replica does not fit, or "". Unless `is_open`, the disk has yet to fall well below its cap."""
        if usage is None or self._trouble:
            return self._trouble or UNMEASURED
        if time.monotonic() < self._full_until:
            return QUOTA_REACHED
        if self._inode_percent(usage) >= limits.cap_percent:  # it states no room, so that no history gives way
            return Reason(Code.DISK_FULL, f"the disk is at its cap of {limits.cap_percent:g}% of the inodes")
        used_bytes = usage.used_bytes + self._pending_bytes + size_bytes
        cap_bytes = usage.total_bytes * limits.cap_percent / 100.0
        if not is_open or used_bytes > cap_bytes:
            why = f"the disk is {usage.used_percent:.1f}% used and its cap is {limits.cap_percent:g}%"
            if usage.used_bytes < cap_bytes < used_bytes:
                why += f": {size_bytes} bytes more do not fit"
                if self._pending_bytes:
                    why += f", in addition to {self._pending_bytes} bytes that are reserved for incoming transfers"
        elif usage.total_bytes - used_bytes < limits.min_free_bytes:
            why = f"less than min_free_bytes ({limits.min_free_bytes}) would stay free"
        elif limits.max_bytes is not None and self._held_and_reserved_bytes() + size_bytes > limits.max_bytes:
            why = f"this node holds its limit of {limits.max_bytes} bytes for others, or this artifact would exceed it"
        else:
            return ""
        return with_room(why, self._replica_room(usage, self.trash_bytes, limits))

    def _inode_percent(self, usage: DiskUsage) -> float:
        """Return the use of inodes after the incoming replicas and one more."""
        return usage.inode_percent(FILE_INODES * (len(self._reservations) + 1))

    def _decide(self, usage: DiskUsage | None) -> None:
        """Update whether replicas are accepted, with hysteresis between stopping and resuming."""
        if usage is None:
            self._accepting = self._has_min_free = False
            return
        pending_bytes = self._pending_bytes
        byte_percent = 100.0 * (usage.used_bytes - self.trash_bytes + pending_bytes) / usage.total_bytes
        used_percent = max(byte_percent, self._inode_percent(usage))
        resume_percent = self._limits.cap_percent - RESUME_POINTS
        self._accepting = used_percent < (self._limits.cap_percent if self._accepting else resume_percent)
        stop_bytes = self._limits.min_free_bytes
        resume_bytes = stop_bytes + stop_bytes // RESUME_SHARE
        free_bytes = usage.available_bytes - pending_bytes
        self._has_min_free = free_bytes >= (stop_bytes if self._has_min_free else resume_bytes)
        self._accepting = self._accepting and self._has_min_free and not self._trouble and not self._over_max_bytes()

    def _excess_bytes(self, usage: DiskUsage | None) -> int:
        """Return the bytes to free if the disk is critically full, including the hysteresis; else, or if unknown, 0."""
        if usage is None:
            self._emergency = False
            return 0
        stop_bytes = self._limits.min_free_bytes
        used_percent = max(usage.used_percent, usage.inode_percent())
        begins = used_percent > self._limits.emergency_percent or usage.available_bytes < stop_bytes
        share = self._limits.emergency_percent - RESUME_POINTS
        over_bytes = usage.used_bytes - int(usage.total_bytes * share / 100.0)
        short_bytes = stop_bytes + stop_bytes // RESUME_SHARE - usage.available_bytes
        excess_bytes = max(0, over_bytes, short_bytes, usage.inodes_above(share) * BLOCK_BYTES)
        self._emergency = bool(excess_bytes) and (begins or self._emergency)
        return excess_bytes if self._emergency else 0

    def _over_max_bytes(self) -> bool:
        max_bytes = self._limits.max_bytes
        return max_bytes is not None and self._held_and_reserved_bytes() >= max_bytes

    def _held_and_reserved_bytes(self) -> int:
        return self._held_bytes() + self._uncounted_bytes + self._reserved_bytes


class Allowance:
    """Checks space for a run of small local files once per megabyte, or once per file if the disk is nearly full."""

    def __init__(self, space: DiskSpace) -> None:
        self._space = space
        self._left_bytes = 0

    def require(self, size_bytes: int) -> None:
        taken_bytes = size_bytes + BLOCK_BYTES  # allows for a partly used last block
        if taken_bytes > self._left_bytes:
            try:
                self._space.require_local(taken_bytes + ALLOWANCE_BYTES)
                self._left_bytes = taken_bytes + ALLOWANCE_BYTES
            except NoSpaceError:
                self._space.require_local(size_bytes)
        self._left_bytes = max(0, self._left_bytes - taken_bytes)
