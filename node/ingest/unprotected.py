"""What lies in the root and is not protected, and why: no kind takes it, or it is of one and cannot be taken in.

The watcher tells of each file that it, or the intake, looked at in vain; whether that still holds is looked up when
somebody asks. Folders that no kind looks into are read in a thread of their own: nothing waits for them.
"""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Literal

from node.ingest.open_logs import stays_open
from node.ingest.scan import Gone, Refused, State
from node.ingest.unmatched import Count, Folder, IsKnown, Unmatched, gathered
from protocol.errors import NO_REASON, Code, Reason, code_of
from storage.blobstore.leases import OpenState

HELD_UP_MAX = 5_000  # files of kinds remembered, about 2 MB; each is looked at when somebody asks: 0.1 s for all
LOOK_SECONDS_MAX = 0.2  # for whoever waits for an answer
TAKING_IN_SECONDS = 5.0  # what was found later than that is on its way

Category = Literal["no kind", "open", "unreadable", "link", "waiting", "refused", "incomplete"]

IN_PROGRESS: tuple[Category, ...] = ("open", "waiting", "incomplete")  # these can end without any action by the user

OPEN, WAITING = Reason(Code.FILE_IN_USE, "is open for writing"), Reason(Code.QUEUED, "waits to be ingested")
NO_KIND = Reason(Code.NO_MATCHING_KIND, "no kind matches it")
EXTERNAL_LINK = Reason(Code.UNSUPPORTED_FILE, "is a link out of the watched root and is not followed; copy its target")


@dataclass(slots=True)
class HeldUp:
    """Something of a kind that was looked at, and is not known to be kept."""

    since: float  # seconds since 1970
    why: Reason = NO_REASON
    scans: int = 0  # that had ended when this was last said
    files: int = 1  # more of a folder that is one artifact
    size_bytes: int | None = None  # None: as its stat says now


@dataclass(slots=True)
class Group:
    """Files of one folder that are not protected for one reason. Made here, shown by `spore risk`."""

    folder: str  # below the root; "" is the root itself
    reason: Category
    why: Reason
    example: str  # the path of one of them
    files: int = 0
    size_bytes: int = 0
    since: float | None = None  # seconds since 1970
    whole: bool = False  # with those in the folders below
    paths: tuple[str, ...] = ()  # the globs of a kind that would take them


class Unprotected:
    """One per watcher, whose `is_known` (of files) and `is_kept` (of folders) may be called from any thread."""

    def __init__(self, root: str, is_known: IsKnown, is_kept: Callable[[str], bool]) -> None:
        def knows(path: str, status: os.stat_result) -> bool:
            return _is_text(path) and is_known(path, status)

        self._root, self._is_known, self._is_kept = root, knows, is_kept
        self._held_up: dict[str, HeldUp] = {}
        self.count = Count(root, knows, self._link_found)  # of the folders that scans read
        self._aside = Count(root, knows, self._link_found)  # of those where no kind looks
        self._unmatched: list[Group] = []
        self._changed = False
        self._scans, self._closed = 0, False
        self._scanned = asyncio.Event()
        self._thread = ThreadPoolExecutor(1, "spore-unprotected")
        self.running: set[Future[None]] = set()  # work in that thread, which may hold a directory open
        self.groups: list[Group] = []  # as they were last looked at, the largest first

    @property
    def complete(self) -> bool:
        """Whether the groups have all there is."""
        looked_at = self._scans > 0 and self.count.complete and self._aside.complete
        return looked_at and len(self._held_up) < HELD_UP_MAX

    # What the watcher tells.

    def looked_at(self, path: str, state: State | Gone | Refused) -> None:
        match state:
            case Refused():
                return  # `held_up` is told why
            case State(database=False, writer=writer):
                self.held_up(path, WAITING if writer is OpenState.NONE else OPEN)
            case _:  # a database has snapshots, which tell of themselves
                self.known(path)

    def held_up(self, path: str, why: Reason, files: int = 1, size_bytes: int | None = None) -> None:
        why = Reason(why.code, why.replace(f"{path[:80]!r} ", "").replace(f"{path} ", ""))  # which is told beside it
        if path in self._held_up or len(self._held_up) < HELD_UP_MAX:
            held_up = self._held_up.setdefault(path, HeldUp(time.time()))
            held_up.why, held_up.scans = why, self._scans
            held_up.files, held_up.size_bytes = files, size_bytes

    def known(self, path: str) -> None:
        self._held_up.pop(path, None)

    def scanned(self) -> None:
        self._changed |= self.count.end()
        self._scans += 1
        self._scanned.set()

    # After each scan.

    async def survey(self) -> None:
        """Read the folders that no scan reads, and look at all."""
        await self._scanned.wait()
        self._scanned.clear()
        await self._in_thread(self._survey)

    async def _in_thread(self, work: Callable[[], None]) -> None:
        self.running.add(future := self._thread.submit(work))
        future.add_done_callback(self.running.discard)
        await asyncio.wrap_future(future)

    def close(self) -> None:
        self._closed = True
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _survey(self) -> None:
        waiting = [path for folder in self.count.folders.values() for path in folder.aside]
        while waiting and not self._closed and not self._aside.full:
            path = waiting.pop()
            try:
                if not (_is_text(path) and self._is_kept(path)):
                    waiting += self._read(path).aside
            except (FileNotFoundError, NotADirectoryError):
                continue
            except OSError as error:
                self.held_up(path, Reason(code_of(error), f"folder cannot be listed ({error.strerror})"))
        self._changed |= self._aside.end()
        self._look()

    def _read(self, path: str) -> Folder:
        folder = self._aside.begin(path)
        if not folder.counted:
            with os.scandir(os.path.join(self._root, path)) as listing:
                for entry in takewhile(lambda _: not self._closed, listing):
                    self._aside.passed_over(folder, entry)
            folder.end()
        return folder

    def _link_found(self, path: str) -> None:
        self.held_up(path, EXTERNAL_LINK)

    # Whenever somebody asks.

    @property
    def files(self) -> int:
        return sum(group.files for group in self.groups)

    @property
    def size_bytes(self) -> int:
        return sum(group.size_bytes for group in self.groups)

    async def now(self, rescan: Callable[[], Awaitable[None]] | None = None) -> Unprotected:
        """With the groups as they are now or, where that takes too long, as they were last seen. New files that no kind
        takes are in them only after a `rescan`."""
        await _ends_within(self._look_again(rescan, self._look), LOOK_SECONDS_MAX)
        return self

    def recount(self, until: float) -> None:
        for count in (self.count, self._aside):
            count.recount(until)

    async def read_all(self, seconds: float, *, everywhere: bool = True) -> bool:
        """Bring the groups up to date after a scan; with `everywhere`, also read the directories that scans skip.
        Returns whether that ended in time."""
        work = self._look_again(None, self._survey if everywhere else self._look)
        return await _ends_within(work, seconds) and not self._closed

    async def behind(self, asked_ns: int, unfinished: bool) -> dict[str, Reason]:
        """By path, the files of a kind that were last changed before this time and are still not recorded, and why.
        Files that a program has open are included only with `unfinished`; open logs are copied instead."""
        reasons = IN_PROGRESS if unfinished else ("waiting",)
        return await asyncio.to_thread(self._behind, asked_ns, reasons)

    def _behind(self, asked_ns: int, reasons: Collection[str]) -> dict[str, Reason]:
        found = {}
        for path, held_up in self._held_up.copy().items():
            reason, size_bytes = self._now(path, held_up) or ("", 0)
            if reason == "open" and stays_open(path):
                continue
            with suppress(FileNotFoundError, NotADirectoryError):
                if reason in reasons and size_bytes and os.stat(os.path.join(self._root, path)).st_ctime_ns <= asked_ns:
                    found[path] = held_up.why
        return found

    async def _look_again(self, rescan: Callable[[], Awaitable[None]] | None, look: Callable[[], None]) -> None:
        if rescan is not None:
            await rescan()
        if not self._closed:
            await self._in_thread(look)

    def _look(self) -> None:
        if self._changed:
            self._changed = False
            folders = [*self.count.folders.values(), *self._aside.folders.values()]
            self._unmatched = [_group(unmatched) for unmatched in gathered(folders)]
        found = [*self._unmatched, *self._held_up_groups()]
        self.groups = sorted(found, key=lambda group: (-group.size_bytes, group.example))

    def _held_up_groups(self) -> Iterable[Group]:
        groups: dict[tuple[str, bool, Category], Group] = {}
        for path, held_up in sorted(self._held_up.copy().items()):
            found = self._now(path, held_up)
            if found is None:
                self.known(path)
                continue
            reason, size_bytes = found
            if reason == "waiting" and time.time() - held_up.since < TAKING_IN_SECONDS:
                continue
            whole = os.path.isdir(os.path.join(self._root, path))
            folder = path if whole else path.rpartition("/")[0]
            first = Group(folder, reason, held_up.why, path, since=held_up.since, whole=whole)
            group = groups.setdefault((folder, whole, reason), first)
            group.files += held_up.files
            group.size_bytes += size_bytes
            group.since = min(group.since or held_up.since, held_up.since)
        return groups.values()

    def _now(self, path: str, held_up: HeldUp) -> tuple[Category, int] | None:
        """What holds it up, and its size; None when it is gone or kept."""
        full = os.path.join(self._root, path)
        try:
            status = os.lstat(full)
            if self._is_known(path, os.stat(full)):
                return None
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError:
            return "unreadable", 0
        if stat.S_ISLNK(status.st_mode):
            return "link", 0
        if stat.S_ISDIR(status.st_mode) and held_up.size_bytes is not None:
            return "incomplete", held_up.size_bytes
        if stat.S_ISDIR(status.st_mode):  # each scan says it again
            found = held_up.scans >= self._scans - 1
            return (_fault(full, os.R_OK | os.X_OK), 0) if found else None
        if held_up.why == WAITING and not status.st_size:
            return None  # a database that is still to be made: its first write is seen
        reasons: dict[str, Category] = {OPEN: "open", WAITING: "waiting"}
        return reasons.get(held_up.why) or _fault(full, os.R_OK), status.st_size


async def _ends_within(work: Coroutine[None, None, None], seconds: float) -> bool:
    task = asyncio.create_task(work)
    await asyncio.wait([task], timeout=seconds)  # a watcher that stops cancels it, and not its caller
    return not (task.cancel() or task.cancelled() or task.exception())


def _is_text(path: str) -> bool:
    """Whether it can be the path of an artifact: a name in another encoding than UTF-8 cannot."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return False
    return True


def _fault(full: str, rights: int) -> Category:
    return "refused" if os.access(full, rights) else "unreadable"


def _group(found: Unmatched) -> Group:
    whole, paths = found.extent != "files", tuple(found.paths())
    sums = (found.files, found.size_bytes)
    return Group(found.folder, "no kind", NO_KIND, found.example, *sums, whole=whole, paths=paths)
