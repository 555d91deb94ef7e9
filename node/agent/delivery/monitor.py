"""Keeps the list of wanted files that are missing or behind, and of extra files. Runs on the event loop.

New records and known gaps are checked every few seconds. A slow sweep over all wanted names finds everything else.
"""

import asyncio
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from itertools import batched, islice
from typing import TYPE_CHECKING

from node.agent.delivery.causes import NOT_WRITTEN, download_of, explain
from node.agent.delivery.deleted_replicas import withdraw_deleted
from node.agent.delivery.expected import PAGE, Expected, candidate_names, expected_of, subject_of
from node.agent.delivery.extra import ExtraFiles
from node.agent.delivery.on_disk import Found, find
from node.base.files.budget import Budget
from node.context.polling import next_poll
from protocol.errors import Code, Reason
from protocol.events import ReviewPaths
from protocol.fleet import WATCH_KIND
from protocol.names import OWN_FOLDER, PART_KIND, RESERVED_KIND, folder_name
from protocol.streams.marks import is_paged
from protocol.values import Batch, Hlc, Record, State

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import DeliveryStatus, UndeliveredFile
    from node.context.context import AgentContext
    from node.replicas.directories.replicas import DirectoryReplicas
    from node.replicas.live.replicas import Replicas

GRACE_SECONDS = 10.0  # a healthy cluster delivers a commit within this time
DOWNLOAD_ALERT_SECONDS = 3600.0  # a large file, or a new node's backlog, takes long without any fault
DOWNLOADING = (Code.IN_PROGRESS, Code.QUEUED)
POLL_SECONDS = 2.0
RECHECK_SECONDS_MAX = 30.0
SWEEP_SECONDS_MIN = 30.0
BUSY_SHARE = 30  # a series of pages takes at most 1/30 of a core
IDLE_SHARE = 500  # and the sweeps take 1/500 in the long run
FILES_PER_SECOND = 10  # the rate for files without a problem, which keeps a long sweep within that share
PAGE_SECONDS_MAX = 0.1  # ten normal pages; more CPU time is the agent's other work, which must not stop the checks
FRESH_SECONDS = 1.0  # `status` reuses a check of this age, and waits this long for a new one
NAMES_MAX = 10_000  # gaps, and names that await a check: a few megabytes. The sweep counts further gaps.
LISTED_MAX = 100
SIGHTINGS_SHARE = 8  # a gap's age is exact to about an eighth, so a busy file's list of sightings stays short
_WITHOUT_PATH = (f"{RESERVED_KIND}/", f"{WATCH_KIND}/")


@dataclass(frozen=True, slots=True)
class Gap:
    """A wanted file that was missing or behind at its last check. Times are monotonic."""

    name: str
    path: str
    found: Found
    why: Reason
    sightings: list[tuple[Hlc, float]]  # versions that the file lacks, oldest first, and when a check first saw each
    checked_at: float

    @property
    def state(self) -> str:
        return "behind" if self.found.exists else "missing"

    @property
    def seconds(self) -> float:
        return self.checked_at - self.sightings[0][1]

    @property
    def is_overdue(self) -> bool:
        """Whether to report it. Waiting does not help a file that does not fit."""
        return self.seconds >= GRACE_SECONDS or self.why.code is Code.DISK_FULL

    def is_check_due(self, now: float) -> bool:
        """Whether to check again. A lasting gap is checked less often, or a full node would never be idle."""
        return now - self.checked_at >= min(RECHECK_SECONDS_MAX, (self.seconds - GRACE_SECONDS) / 2)

    def row(self) -> UndeliveredFile:
        return {
            "name": self.name,
            "path": self.path,
            "state": self.state,
            "seconds": round(self.seconds, 1),
            "code": self.why.code,
            "why": self.why,
        }


class DeliveryMonitor:
    """Call `start` once the assemblers have loaded their notes."""

    def __init__(self, context: AgentContext, replicas: Replicas, directories: DirectoryReplicas) -> None:
        self._context = context
        self.expected_of = partial(expected_of, context, replicas, directories)
        self._replicas = replicas
        self._directories = directories
        self.gaps: dict[str, Gap] = {}
        self._extra = ExtraFiles(context, (replicas, directories))
        self._changed: dict[str, Record] = {}  # by name, the last new record since the last poll
        self._listeners: dict[asyncio.Event, str] = {}  # with the glob of each
        self._deleted: dict[str, float] = {}  # names, and when their paths should be empty
        self._snapshots: dict[str, Record] = {}  # by name, the newest of a live file since the last poll
        self._needs_sweep = False  # some names were left out of `gaps` or `_changed`
        self._wanted = 0  # as of the last sweep
        self._changes = 0  # how often the wanted files may have changed
        self._changes_counted = -1  # that number at the start of the last complete count
        self._untracked = 0  # the gaps beyond NAMES_MAX, as of the last sweep
        self._refresh: asyncio.Task[None] | None = None
        self._refreshed_at = 0.0

    def start(self) -> None:
        context = self._context
        context.spawn_persistent(self._follow_changes, permanent="periodic: check_delivery")
        context.spawn_persistent(self._sweep_forever, permanent="periodic: sweep_delivery")

    def on_committed(self, batches: Iterable[Batch]) -> None:
        node = self._context.node
        cleanups = self._context.core.policy.cleanups
        for record in (record for batch in batches for record in batch.rows.records):
            if len(self._changed) + len(self._snapshots) >= NAMES_MAX:
                self.sweep_soon()
                return
            name = subject_of(cleanups.name_ended_by(record) or record.name, node)
            for listener, glob in self._listeners.items():
                if fnmatchcase(name, glob):
                    listener.set()
            if record.state is State.DELETED and len(self._deleted) < NAMES_MAX:
                self._deleted[name] = time.monotonic() + POLL_SECONDS
            is_own_file = record.origin == node and record.kind != RESERVED_KIND
            has_no_path = record.name.startswith(f"{PART_KIND}/") or name.startswith(_WITHOUT_PATH)
            if is_own_file or has_no_path:
                continue
            self._changes += 1
            if not is_paged(record):
                self._changed[name] = record
            elif record.order >= self._snapshots.get(name, record).order:
                self._snapshots[name] = record

    @contextmanager
    def changes_of(self, glob: str) -> Iterator[asyncio.Event]:
        """Yield an event that each new record of a matching name sets. A burst above NAMES_MAX may not set it."""
        changed = asyncio.Event()
        self._listeners[changed] = glob
        try:
            yield changed
        finally:
            del self._listeners[changed]

    def sweep_soon(self) -> None:
        """Note that this node may want other files than before, without a call of `on_committed`."""
        self._needs_sweep = True
        self._changes += 1

    # --- results ---

    def facts(self) -> DeliveryStatus:
        """Report the last checks. Files that need a user's help come before downloads, and then the oldest first."""
        overdue = [gap for gap in self.gaps.values() if gap.is_overdue]
        overdue.sort(key=lambda gap: (gap.why.code in DOWNLOADING, -gap.seconds, gap.name))
        count = len(overdue) + self._untracked if overdue else 0
        return {
            "wanted": max(self._wanted, count),
            "partial": self._changes_counted != self._changes,
            "undelivered": count,
            "without_space": self.without_space(),
            "files": [gap.row() for gap in overdue[:LISTED_MAX]],
            "extra": self.extra(),
        }

    async def fresh_facts(self) -> DeliveryStatus:
        """Check again for a user who asks, and report. A slow or hung root delays the answer only briefly."""
        is_running = self._refresh is not None and not self._refresh.done()
        if not is_running and time.monotonic() - self._refreshed_at >= FRESH_SECONDS:
            self._refresh = self._context.spawn_persistent(self._check_for_user)
            await asyncio.wait([self._refresh], timeout=FRESH_SECONDS)
        return self.facts()

    def stuck(self) -> list[Gap]:
        """Return the gaps that are problems. A conflict comes last, because it may be the user's choice."""
        overdue = (gap for gap in self.gaps.values() if gap.is_overdue)
        stuck = [gap for gap in overdue if gap.why.code not in DOWNLOADING or gap.seconds >= DOWNLOAD_ALERT_SECONDS]
        return sorted(stuck, key=lambda gap: (gap.why.code is Code.CONFLICT, gap.name))

    def without_space(self) -> int:
        return sum(gap.why.code is Code.DISK_FULL for gap in self.gaps.values())

    def extra(self) -> list[UndeliveredFile]:
        return self._extra.rows(GRACE_SECONDS)

    # --- checking ---

    async def check(self, names: Collection[str]) -> tuple[int, list[Gap]]:
        """Compare up to a page of names with the root now. Returns how many of them are wanted, and their gaps."""
        context = self._context
        context.core.ctx.catalog.expect([*names, *map(folder_name, names)])
        wanted = list(filter(None, map(self.expected_of, names)))
        gaps: list[Gap] | None = []
        if wanted:
            gaps = await context.store_monitor.unless_hanging(lambda: self._compare(wanted), None)
        if gaps is None:
            why = Reason(Code.STORE_UNAVAILABLE, "the root does not respond; check its mount and its file server")
            gaps = [self._gap(each, Found(False), why) for each in wanted]
        self._repair(gaps)
        for name in names:
            self.gaps.pop(name, None)
        room = NAMES_MAX - len(self.gaps)
        self.gaps.update((gap.name, gap) for gap in gaps[:room])
        if gaps[room:]:
            self.sweep_soon()
        return len(wanted), gaps

    def _repair(self, gaps: list[Gap]) -> None:
        """Have the core apply its rule again to the files whose absence has lasted without an obstacle.

        On a shared root, an apparent conflict may be a file that only one of its nodes knows to be replaceable.
        """
        names = []
        for gap in gaps:
            may_be_replaceable = self._context.store.shared and gap.why.code is Code.CONFLICT
            if gap.seconds >= POLL_SECONDS and (may_be_replaceable or gap.why.startswith(NOT_WRITTEN)):
                names.append(gap.name)
        if names:
            self._context.post(ReviewPaths((*names, *map(folder_name, names))))

    async def _compare(self, wanted: list[Expected]) -> list[Gap]:
        context = self._context
        blobstore = context.blobstore
        seen = await asyncio.to_thread(lambda: [(each, find(blobstore, each)) for each in wanted])
        late = [(each, found, download_of(context, each)) for each, found in seen if found.hlc < each.record.hlc]
        if not late:
            return []
        absent = [each for each, found, _ in late if not found.exists]  # after a clean-up, the next check skips them
        await withdraw_deleted(context, filter(None, (context.core.ctx.place(each.path) for each in absent)))
        await self._directories.report_deleted(each.name for each in absent)
        causes = await asyncio.to_thread(lambda: [explain(blobstore, *each) for each in late])
        return [self._gap(each, found, why) for (each, found, _), why in zip(late, causes, strict=True)]

    def _gap(self, expected: Expected, found: Found, why: Reason) -> Gap:
        """Date a gap by the oldest version that the file still lacks, so a file that keeps up is never overdue."""
        now = time.monotonic()
        before = self.gaps.get(expected.name)
        sightings = [(hlc, at) for hlc, at in before.sightings if hlc > found.hlc] if before else []
        if not sightings or now - sightings[-1][1] > (now - sightings[0][1]) / SIGHTINGS_SHARE:
            sightings.append((expected.record.hlc, now))
        return Gap(expected.name, expected.path, found, why, sightings, now)

    async def _check_for_user(self) -> None:
        """Check all wanted files if they fit a page, and otherwise the listed ones."""
        await self.check([row["name"] for row in self.facts()["files"]])
        await self._extra.check_again()
        names: set[str] = set()
        async for page in candidate_names(self._context):
            names |= page
            if len(names) > PAGE:
                break
        else:
            self._wanted, _ = await self.check(names)
            self._changes_counted = self._changes
        self._refreshed_at = time.monotonic()

    async def _follow_changes(self) -> None:
        while True:
            await next_poll(POLL_SECONDS)
            now = time.monotonic()
            due = (gap.name for gap in self.gaps.values() if gap.is_check_due(now))
            late = {*due, *self._take_unapplied()}
            changed = self._changed
            self._changed = {}
            names = late.union(changed)
            for batch in batched(names, PAGE, strict=False):
                page = list(batch)
                if len(changed) > PAGE:  # checking all would take minutes, so the sweep checks the published files
                    page = [name for name in page if name in late or self._may_be_awaited(name, changed[name])]
                began = time.process_time()
                await self.check(page)
                await _rest_after(began)
            await self._check_deleted(now)

    async def _check_deleted(self, now: float) -> None:
        """Check the known extra files, and the paths of a page of names that were deleted a moment ago."""
        due = [name for name, due_at in islice(self._deleted.items(), PAGE) if due_at <= now]
        for name in due:
            del self._deleted[name]
        await self._extra.check_again()
        await self._extra.check_names(due)

    def _may_be_awaited(self, name: str, record: Record) -> bool:
        """Return False if a name's new record is an unwanted version, or the manifest lists it at its normal path."""
        core = self._context.core
        if record.name != name:  # a pin, a broadcast, an ended clean-up or a directory
            return True
        if not core.policy.wants(record):
            return False
        paths = core.policy.paths(record)
        place = core.ctx.place(paths[0]) if paths else None
        return place is None or place.digest != record.digest

    def _take_unapplied(self) -> list[str]:
        """Return the wanted live files that lack a new snapshot. Checking the others would read their histories."""
        snapshots = self._snapshots
        self._snapshots = {}
        wants = self._context.core.policy.wants
        return [name for name, index in snapshots.items() if wants(index) and not self._replicas.has_applied(index)]

    async def _sweep_forever(self) -> None:
        is_urgent = False
        while True:
            self._needs_sweep = False
            began = time.monotonic()
            cpu_seconds = await self._sweep(is_urgent)
            cpu_seconds += await self._sweep_extra()
            due = max(time.monotonic() + SWEEP_SECONDS_MIN, began + IDLE_SHARE * cpu_seconds)
            while time.monotonic() < due:
                await next_poll(POLL_SECONDS)
                if is_urgent := self._is_sweep_due():
                    break

    def _is_sweep_due(self) -> bool:
        """Whether a new sweep would find gaps. Neither it nor the running one then waits for its budget."""
        return self._needs_sweep and len(self.gaps) < NAMES_MAX // 2

    async def _sweep(self, is_urgent: bool = False) -> float:
        """Check and count all wanted files. Returns the CPU seconds that this took."""
        budget = Budget(FILES_PER_SECOND)
        changes = self._changes
        wanted = untracked = 0
        cpu_seconds = 0.0
        async for names in candidate_names(self._context):
            began = time.process_time()
            count, gaps = await self.check(names)
            wanted += count
            untracked += sum(gap.name not in self.gaps for gap in gaps)
            self._wanted = max(self._wanted, wanted)
            self._untracked = max(self._untracked, untracked)
            cpu_seconds += await _rest_after(began)
            await budget.spend(0 if gaps or is_urgent or self._is_sweep_due() else len(names))
        self._changes_counted = changes
        self._wanted = wanted
        self._untracked = untracked
        return cpu_seconds

    async def _sweep_extra(self) -> float:
        """Check all replicas in the root. Returns the CPU seconds that this took."""
        cpu_seconds = 0.0
        budget = Budget(FILES_PER_SECOND)
        after = ""
        while page := await self._context.manifest.queries.places(after, PAGE):
            began = time.process_time()
            await self._extra.check([place.path for place in page if place.is_visible_replica])
            after = page[-1].path
            if after.startswith(f"{OWN_FOLDER}/"):
                after = f"{OWN_FOLDER}0"  # skips the private files, because "0" sorts after "/"
            cpu_seconds += await _rest_after(began)
            await budget.spend(0 if self._is_sweep_due() else len(page))
        return cpu_seconds


async def _rest_after(began: float) -> float:
    """Pause in proportion to the CPU time that a page has taken since `began`, and return that time."""
    cpu_seconds = min(PAGE_SECONDS_MAX, time.process_time() - began)
    await asyncio.sleep(BUSY_SHARE * cpu_seconds)
    return cpu_seconds
