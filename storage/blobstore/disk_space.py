"""Enforces the disk limits and tracks reservations.

Usage is used / (used + available), as in df: blocks reserved for root count as neither. A cap in percent and the
optional `max_bytes` limit replicas; `min_free_bytes` also limits local ingestion. A reservation counts until its blocks
are allocated, after which the file system reports them. If usage cannot be measured, nothing is accepted.

Speculative uploads and cached delta bases use space only far from every limit, and are dropped before any decision that
they could affect. The trash is evicted before them, and only as far as needed.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol

from protocol.errors import Code, Limit, Reason
from protocol.fleet import RESUME_POINTS, Routing
from protocol.messages import with_room
from protocol.values import Digest
from storage.errors import NoSpaceError
from storage.files import FileLayer

RESUME_SHARE = 8  # local ingestion resumes an eighth of `min_free_bytes` above where it stopped
DEFAULTS = Routing()  # `protocol.fleet` defines the default thresholds
BLOCK_BYTES = 4096  # files occupy whole blocks, which matters for many small files
FEASIBLE_SLACK_BYTES = 16 * BLOCK_BYTES  # sizes in the trash are estimates; in doubt, the trash is evicted
QUOTA_SECONDS = 15.0  # a sender retries a failed upload after 10 s; later, a write tests whether there is room again
QUOTA_REACHED = Reason(Code.DISK_FULL, "this node holds its limit of data: its disk quota is used up", limit=Limit.DISK)
ALLOWANCE_BYTES = 1 << 20  # about a hundred small files; other programs may use as much between two checks


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """Disk usage from statvfs, or from fixed numbers in tests and the demo."""

    used_bytes: int
    available_bytes: int

    @property
    def total_bytes(self) -> int:
        return self.used_bytes + self.available_bytes

    @property
    def used_percent(self) -> float:
        return 100.0 * self.used_bytes / self.total_bytes if self.total_bytes else 100.0


@dataclass(frozen=True, slots=True)
class DiskLimits:
    """The thresholds from the hosts file. `max_bytes` limits the replicas stored for other nodes, unless None."""

    cap_percent: float = DEFAULTS.disk_cap_percent
    min_free_bytes: int = DEFAULTS.min_free_bytes
    max_bytes: int | None = DEFAULTS.max_bytes
    emergency_disk_percent: float = DEFAULTS.emergency_disk_percent

    @property
    def emergency_percent(self) -> float:
        """The disk usage at which replicas are evicted: at least 2 points above the cap, which only rejects them."""
        return max(self.emergency_disk_percent, self.cap_percent + RESUME_POINTS)

    @classmethod
    def of(cls, routing: Routing) -> DiskLimits:
        return cls(routing.disk_cap_percent, routing.min_free_bytes, routing.max_bytes, routing.emergency_disk_percent)


@dataclass(frozen=True, slots=True)
class DiskState:
    """A snapshot of the disk state, for the core (`DiskChanged`) and `spore status`."""

    accepting: bool
    local: bool
    used_percent: float
    cap_percent: float
    capacity_bytes: int
    used_bytes: int
    reserved_bytes: int
    held_bytes: int = 0  # replicas stored for other nodes
    max_bytes: int | None = None
    excess_bytes: int = 0  # bytes to free to end an emergency; 0 if there is none
    trouble: str = ""  # why the store rejects replicas regardless of free space
    trash_bytes: int = 0  # a part of `used_bytes`


class Cache(Protocol):
    """A cache that is dropped when space is short. True while it is not empty."""

    def __bool__(self) -> bool: ...

    def drop_all(self) -> None: ...


class TrashSize(NamedTuple):
    """The disk space that the trash uses, and the part of it that counts against `max_bytes`."""

    total_bytes: int
    replica_bytes: int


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
    usage = DiskUsage(used_bytes, status.f_bavail * status.f_frsize)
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
        self._local = True
        self._emergency = False
        self._full_until = 0.0  # monotonic
        self._uncounted: dict[Digest, int] = {}  # published replicas that `held_bytes` does not include yet
        self._uncounted_bytes = 0
        self._speculative_bytes: Callable[[], int] = lambda: 0
        self._caches: tuple[Cache, ...] = ()
        self._requested: list[Digest] = []  # once for each waiting request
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
            usage = self._usage()
            return usage is not None and not self._shortage(usage, TrashSize(size_bytes, 0), 0, size_bytes)[0]

    def make_room_for_file(self, size_bytes: int) -> bool:
        """Evict trash for a plain file, and return whether that fits below the cap. `max_bytes` counts only copies."""
        with self._lock:
            usage = self._measure([size_bytes])
            if usage is None or self._trouble:
                return False
            used_bytes = usage.used_bytes + self._pending_bytes + size_bytes
            cap_bytes = usage.total_bytes * self._limits.cap_percent / 100.0
            return used_bytes <= min(cap_bytes, usage.total_bytes - self._limits.min_free_bytes)

    def refusal(self, size_bytes: int) -> str:
        """Return why a replica of this size would be rejected even with an empty trash, or "". Changes nothing."""
        with self._lock:
            usage = self._usage()
            if usage is not None:
                usage = DiskUsage(usage.used_bytes - self.trash_bytes, usage.available_bytes + self.trash_bytes)
            return self._refusal(usage, -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES)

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
            usage = self._measure()
            self._trouble = self._get_trouble()
            self._decide(usage)
            seen = usage or DiskUsage(0, 0)
            return DiskState(
                self._accepting,
                self._local,
                seen.used_percent,
                self._limits.cap_percent,
                seen.total_bytes,
                seen.used_bytes,
                self._pending_bytes,
                self._held_bytes() + self._uncounted_bytes,
                self._limits.max_bytes,
                self._excess_bytes(usage),
                self._trouble,
                min(self.trash_bytes, seen.used_bytes),
            )

    def reserve(self, transfer: int, digest: Digest, size_bytes: int) -> str:
        """Reserve space for an incoming replica. Return "" on success, else the reason for the rejection."""
        return self.reserve_many(transfer, [(digest, size_bytes)])[0]

    def reserve_many(self, transfer: int, sizes: Iterable[tuple[Digest, int]]) -> list[str]:
        """Reserve space for several replicas, measuring the disk once. Return "" or a rejection reason for each."""
        asked = list(sizes)
        with self._counts_lock:
            requested = {*self._requested}
        with self._lock:
            replicas = [size_bytes + BLOCK_BYTES for digest, size_bytes in asked if digest not in requested]
            download_bytes = sum(size_bytes + BLOCK_BYTES for digest, size_bytes in asked if digest in requested)
            usage = self._measure(replicas, download_bytes)
            return [self._reserve(transfer, digest, size_bytes, usage) for digest, size_bytes in asked]

    def _reserve(self, transfer: int, digest: Digest, size_bytes: int, usage: DiskUsage | None) -> str:
        known = self._reservations.get(digest)
        if known:
            known.transfers.add(transfer)
            return ""
        whole_bytes = -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES
        self._decide(usage)
        with self._counts_lock:
            is_requested = digest in self._requested
        refusal = self._download_refusal(usage, whole_bytes) if is_requested else self._refusal(usage, whole_bytes)
        if not refusal:
            self._reservations[digest] = _Reservation(whole_bytes, whole_bytes, {transfer})
            self._pending_bytes += whole_bytes
            self._reserved_bytes += whole_bytes
        elif usage and not (is_requested or self._trouble or refusal is QUOTA_REACHED):
            return with_room(refusal, self._replica_room(usage, self.trash_bytes))
        return refusal

    def _replica_room(self, usage: DiskUsage, trash_bytes: int) -> int:
        """Return the bytes of replicas that would fit with an empty trash. It is negative above a limit."""
        limits = self._limits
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
        for each in [digest] if digest else list(self._reservations):
            known = self._reservations.get(each)
            if known:
                known.transfers.discard(transfer)
                if not known.transfers:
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

    def require_local(self, size_bytes: int) -> None:
        """Raise NoSpaceError if this many local bytes would violate `min_free_bytes`."""
        with self._lock:
            usage = self._measure(own_bytes=size_bytes)
            self._decide(usage)
            if usage is None:
                raise NoSpaceError("the free space of the disk cannot be measured; check that the root is mounted")
            left_bytes = usage.available_bytes - self._pending_bytes - size_bytes
            if not self._local or left_bytes < self._limits.min_free_bytes:
                missing = max(1, self._limits.min_free_bytes - left_bytes)
                raise NoSpaceError(
                    f"the disk has {usage.available_bytes} bytes free and min_free_bytes is "
                    f"{self._limits.min_free_bytes}: {missing} bytes are lacking; free space or lower min_free_bytes"
                )

    def trim_trash(self) -> None:
        """Delete trash entries until the disk is within its limits. Call this after adding to the trash."""
        with self._lock:
            self._usage_after_eviction((), 0)

    def make_room_beside_trash(self, size_bytes: int) -> bool:
        """Evict trash so that a file can stay there while it is rebuilt. Return whether the disk has room for both."""
        with self._lock:
            usage = self._usage_after_eviction([size_bytes], 0)
            return usage is not None and not self._shortage(usage, TrashSize(size_bytes, 0), size_bytes, 0)[0]

    def _usage_after_eviction(self, coming: Sequence[int], own_bytes: int) -> DiskUsage | None:
        """Measure the disk, after evicting as much trash as these replicas and local bytes need."""
        if self.trash is None:
            return self._usage()
        size = self.trash.size()  # waits for a deletion in progress, so that the measurement reflects it
        usage = self._usage()
        if usage is None or not any(self._shortage(usage, size, sum(coming), own_bytes)):
            return usage
        known, size = size, self.trash.size(exact=True)
        usage = usage if size == known else self._usage()
        while usage is not None and size.total_bytes:
            disk_bytes, replica_bytes = self._shortage(usage, size, *self._feasible(usage, size, coming, own_bytes))
            if not (self.trash.evict(replica_bytes, replicas_only=True) or self.trash.evict(disk_bytes)):
                break
            size, usage = self.trash.size(), self._usage()
        return usage

    def _feasible(self, usage: DiskUsage, size: TrashSize, coming: Sequence[int], own_bytes: int) -> tuple[int, int]:
        """Return the replica and local bytes that could fit with an empty trash; others must cause no eviction."""
        limits = self._limits
        used_bytes = usage.used_bytes + self._pending_bytes - size.total_bytes - FEASIBLE_SLACK_BYTES
        local_max = usage.total_bytes - used_bytes - limits.min_free_bytes
        replica_max = self._replica_room(usage, size.total_bytes) + FEASIBLE_SLACK_BYTES
        return sum(each for each in coming if each <= replica_max), own_bytes if own_bytes <= local_max else 0

    def _shortage(self, usage: DiskUsage, size: TrashSize, coming_bytes: int, own_bytes: int) -> tuple[int, int]:
        """How much trash to evict for the disk's limits, and how much of the replicas in it for `max_bytes`.

        The cap evicts trash only for a replica that then fits. The trash never causes an emergency, and leaves room for
        the trainers. It also never exceeds the free space, which a program needs between two measurements.
        """
        limits, used_bytes = self._limits, usage.used_bytes + self._pending_bytes + coming_bytes
        free_bytes = usage.total_bytes - used_bytes - own_bytes
        percent = limits.cap_percent if coming_bytes else limits.emergency_percent - RESUME_POINTS
        over_cap = used_bytes + 1 - int(usage.total_bytes * percent / 100.0)
        reserve_bytes = self.trash.reserve_bytes if self.trash else 0
        under_min = limits.min_free_bytes + limits.min_free_bytes // RESUME_SHARE + reserve_bytes - free_bytes
        over_free = (size.total_bytes - free_bytes + 1) // 2
        held_bytes = self._held_and_reserved_bytes() + coming_bytes + size.replica_bytes
        over_max = 0 if limits.max_bytes is None else held_bytes - limits.max_bytes
        return max(0, over_cap, under_min, over_free), max(0, over_max)

    def _measure(self, coming: Sequence[int] = (), own_bytes: int = 0) -> DiskUsage | None:
        """Measure the disk, after dropping the trash and caches that could keep these bytes from fitting."""
        kept = any(self._caches)  # check first: the disk still reports caches that are being dropped
        usage = self._usage_after_eviction(coming, own_bytes)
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
            and usage.total_bytes - used_bytes - own_bytes >= limits.min_free_bytes * (1 + 1 / RESUME_SHARE)
            and (limits.max_bytes is None or held_bytes < limits.max_bytes)
        )

    def _download_refusal(self, usage: DiskUsage | None, size_bytes: int) -> str:
        if usage is None or self._trouble:
            return self._refusal(usage, size_bytes)
        free_bytes = usage.available_bytes - self._pending_bytes
        if free_bytes - size_bytes >= self._limits.min_free_bytes:
            return ""
        why = f"it must pass through the data directory, which needs {size_bytes} bytes but has {free_bytes} free"
        return Reason(Code.DISK_FULL, f"{why}, and min_free_bytes is {self._limits.min_free_bytes}; free space there")

    def _refusal(self, usage: DiskUsage | None, size_bytes: int) -> str:
        if usage is None:
            return Reason(Code.STORE_UNAVAILABLE, "the free space of the disk cannot be measured")
        if self._trouble:
            return self._trouble
        if time.monotonic() < self._full_until:
            return QUOTA_REACHED
        used_bytes = usage.used_bytes + self._pending_bytes + size_bytes
        cap_bytes = usage.total_bytes * self._limits.cap_percent / 100.0
        if not self._accepting or used_bytes > cap_bytes:
            why = f"the disk is {usage.used_percent:.1f}% used and its cap is {self._limits.cap_percent:g}%"
            if usage.used_bytes < cap_bytes < used_bytes:
                why += f": {size_bytes} bytes more do not fit"
                if self._pending_bytes:
                    why += f", in addition to {self._pending_bytes} bytes that are reserved for incoming transfers"
            return Reason(Code.DISK_FULL, why)
        if usage.total_bytes - used_bytes < self._limits.min_free_bytes:
            return Reason(Code.DISK_FULL, f"less than min_free_bytes ({self._limits.min_free_bytes}) would stay free")
        max_bytes = self._limits.max_bytes
        if max_bytes is not None and self._held_and_reserved_bytes() + size_bytes > max_bytes:
            why = f"this node holds its limit of {max_bytes} bytes for others, or this artifact would exceed it"
            return Reason(Code.DISK_FULL, why)
        return ""

    def _decide(self, usage: DiskUsage | None) -> None:
        """Update whether replicas and local files are accepted, with hysteresis between stopping and resuming."""
        if usage is None:
            self._accepting = self._local = False
            return
        pending_bytes = self._pending_bytes
        used_percent = 100.0 * (usage.used_bytes - self.trash_bytes + pending_bytes) / usage.total_bytes
        resume_percent = self._limits.cap_percent - RESUME_POINTS
        self._accepting = used_percent < (self._limits.cap_percent if self._accepting else resume_percent)
        stop_bytes = self._limits.min_free_bytes
        resume_bytes = stop_bytes + stop_bytes // RESUME_SHARE
        free_bytes = usage.available_bytes - pending_bytes
        self._local = free_bytes >= (stop_bytes if self._local else resume_bytes)
        self._accepting = self._accepting and self._local and not self._trouble and not self._over_max_bytes()

    def _excess_bytes(self, usage: DiskUsage | None) -> int:
        """Return the bytes to free if the disk is critically full, including the hysteresis; else, or if unknown, 0."""
        if usage is None:
            self._emergency = False
            return 0
        stop_bytes = self._limits.min_free_bytes
        begins = usage.used_percent > self._limits.emergency_percent or usage.available_bytes < stop_bytes
        share = self._limits.emergency_percent - RESUME_POINTS
        over_bytes = usage.used_bytes - int(usage.total_bytes * share / 100.0)
        short_bytes = stop_bytes + stop_bytes // RESUME_SHARE - usage.available_bytes
        excess_bytes = max(0, over_bytes, short_bytes)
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
