"""Lists the files below the root that are not protected, because no kind matches them or they cannot be ingested.

The watcher reports each blocked file, and the entry is verified again when a caller asks. Directories that scans skip
are read in a separate thread, so that they delay nothing.

The regular scans keep the list, because walking the tree on request takes minutes on a network share.
"""

import asyncio
import glob
import os
import stat
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import PurePath
from typing import Literal

from node.ingest.root.exemptions import Exemptions
from node.ingest.root.scan import Gone, Refused, State, StatsAt
from node.ingest.root.symlinks import KindFiles, replacement_command
from node.ingest.root.unmatched import Count, Folder, IsKnown, Unmatched, gathered
from node.saves.growth import GrowingLogs
from protocol.errors import NO_REASON, Code, Reason, code_of
from protocol.verdict import ignores_file
from storage.blobstore.leases import OpenState

BLOCKED_MAX = 5_000  # about 2 MB, and 0.1 s to verify them all
RESERVE_MAX = 5_000  # more entries for real obstacles, because a burst fills the others with files that only wait
REFRESH_SECONDS_MAX = 0.2  # how long a caller waits for fresh results
LINKED_ENTRIES_MAX = 1_000  # are read behind a symlink after each scan, because it may lead to a large data set
INGESTING_SECONDS = 5.0  # a file found more recently is probably being ingested, and is not listed

Category = Literal["no kind", "open", "unreadable", "link", "waiting", "refused", "incomplete"]

IN_PROGRESS: tuple[Category, ...] = ("open", "waiting", "incomplete")  # these can end without any action by the user

OPEN, WAITING = Reason(Code.FILE_IN_USE, "is open for writing"), Reason(Code.QUEUED, "waits to be ingested")
NO_KIND = Reason(Code.NO_MATCHING_KIND, "no kind matches it")
EXTERNAL_LINK = Reason(Code.UNSUPPORTED_FILE, "is a link out of the watched root and is not followed; copy its target")
HIDING_LINK = Reason(
    Code.UNSUPPORTED_FILE,
    "is a symlink, so the files of a kind behind it are not replicated; stop their writers, and replace the link",
)


@dataclass(slots=True)
class Blocked:
    """A file or directory that matches a kind and is not known to be ingested."""

    since: float  # Unix time
    why: Reason = NO_REASON
    scans: int = 0  # the number of finished scans when it was last reported
    files: int = 1  # more for a checkpoint directory
    size_bytes: int | None = None  # None means the file's current size


@dataclass(slots=True)
class Group:
    """The files in one directory that are unprotected for the same reason, as `spore risk` shows them."""

    folder: str  # relative to the root, which is ""
    reason: Category
    why: Reason
    example: str  # the path of one of the files
    files: int = 0
    size_bytes: int = 0
    since: float | None = None  # Unix time
    whole: bool = False  # the group includes subdirectories
    is_movable: bool = False  # the directory has no other files, so moving it takes protection from nothing
    paths: tuple[str, ...] = ()  # globs that would match these files
    watch: str = ""  # outside the root: the command that protects them
    remedy: str = ""  # for a symlink that hides files of a kind: the command that replaces it
    target: str = ""  # the real path of that symlink's target
    copying_remedy: str = ""  # a `remedy` that leaves the target where it is
    ignore: str = ""  # a pattern that dismisses them together with other groups
    sizes: dict[str, int] = field(default_factory=dict)  # by path; it may lack some or all of the files


def repository_group(path: str, why: Reason) -> Group:
    """Return the group that reports a `.git`."""
    return Group(path, "no kind", why, f"{path}/", 1, ignore=f"{glob.escape(path)}/*")


def without_ignored(groups: Iterable[Group], patterns: Sequence[str]) -> list[Group]:
    """Remove the files that an ignore pattern matches. A group stays whole unless all of its paths are known."""
    remaining = []
    for group in groups:
        if not group.sizes or len(group.sizes) != group.files:
            remaining.append(group)
            continue
        left = {path: size for path, size in group.sizes.items() if not ignores_file(path, patterns)}
        if left:
            size_bytes = sum(left.values())
            remaining.append(replace(group, example=min(left), files=len(left), size_bytes=size_bytes, sizes=left))
    return remaining


class Unprotected:
    """Tracks the files that are not replicated. The callbacks must be thread-safe."""

    def __init__(
        self, kinds: KindFiles, is_known: IsKnown, stats_at: StatsAt, logs: GrowingLogs, ignore_files: Sequence[str]
    ) -> None:
        def knows(path: str, status: os.stat_result) -> bool:
            return _is_text(path) and is_known(path, status)

        self._root = root = kinds.root
        self._is_known = knows
        self._stats_at, self._logs = stats_at, logs
        self._blocked: dict[str, Blocked] = {}
        self._kinds = kinds
        self._exemptions = Exemptions(root, ignore_files)
        self.count = Count(root, knows, self._link_found, self._exemptions)  # for the directories that scans read
        self._aside = Count(root, knows, self._link_found, self._exemptions)  # for the directories that scans skip
        # The verifier checks these directories, as it checks `peers/`.
        self.count.replica_folders = self._aside.replica_folders = kinds.matcher.replica_folders
        self._hiding_links: set[str] = set()
        self._unmatched: list[Group] = []
        self._changed = False
        self._scans, self._closed = 0, False
        self._overflowed = False  # an obstacle did not fit, and no later scan has listed them all
        self._overflows = False  # the same, since the latest scan began
        self._scanned = asyncio.Event()
        self._thread = ThreadPoolExecutor(1, "spore-unprotected")
        self.running: set[Future[None]] = set()  # work in that thread, which may hold a directory open
        self.groups: list[Group] = []  # from the last refresh: symlinks that hide files, then by size

    @property
    def complete(self) -> bool:
        """Whether the groups include every unprotected file."""
        looked_at = self._scans > 0 and self.count.complete and self._aside.complete
        return looked_at and len(self._blocked) < BLOCKED_MAX and not self._overflowed

    def looked_at(self, path: str, state: State | Gone | Refused) -> None:
        match state:
            case Refused():
                return  # the watcher calls `blocked` with the reason
            case State(database=False, writer=writer):
                # A file without a known writer may be left out, because the watcher or the ingestor has it queued.
                if writer is OpenState.PRESENT or path in self._blocked or len(self._blocked) < BLOCKED_MAX:
                    self.blocked(path, WAITING if writer is OpenState.NONE else OPEN)
            case _:  # the snapshot scheduler reports on databases
                self.known(path)

    def blocked(self, path: str, why: Reason, files: int = 1, size_bytes: int | None = None) -> None:
        if why not in (WAITING, OPEN):
            why = Reason(why.code, why.replace(f"{path[:80]!r} ", "").replace(f"{path} ", ""))  # shown separately
        if path not in self._blocked and len(self._blocked) >= BLOCKED_MAX + RESERVE_MAX:
            self._overflowed = self._overflows = True
            return
        blocked = self._blocked.setdefault(path, Blocked(time.time()))
        blocked.why, blocked.scans = why, self._scans
        blocked.files, blocked.size_bytes = files, size_bytes

    def known(self, path: str) -> None:
        self._blocked.pop(path, None)

    def paths(self) -> list[str]:
        """Return the paths that were not ingested when they were last examined."""
        return list(self._blocked)

    def begin_scan(self) -> None:
        self._overflows = False

    def scanned(self) -> None:
        self._overflowed = self._overflows
        self._changed |= self.count.end()
        self._scans += 1
        self._scanned.set()

    async def survey(self) -> None:
        """Wait for a scan to end, then read the directories that it skipped and update `groups`."""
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
                if not (_is_text(path) and self._kinds.matcher.is_kept(path)):
                    waiting += self._read(path).aside
            except FileNotFoundError, NotADirectoryError:
                continue
            except OSError as error:
                self.blocked(path, Reason(code_of(error), f"folder cannot be listed ({error.strerror})"))
        self._changed |= self._aside.end()
        self._hiding_links = {link for link in self._links() if self._hides_files(link)}
        self._refresh()

    def _links(self) -> list[str]:
        return [link for folder in self.count.folders.values() for link in folder.links]

    def _hides_files(self, link: str) -> bool:
        return self._kinds.are_behind(link, lambda entries: entries < LINKED_ENTRIES_MAX and not self._closed)

    def among_exempt(self, ignore: Sequence[str], until: float) -> list[Group]:
        """Return what a safety check must add to `groups`: unsaved work in git, and files far behind exempt symlinks.

        Runs in a thread. Raises TimeoutError at the monotonic time `until`.
        """

        def in_time(entries: int = 0) -> bool:
            if self._closed or time.monotonic() > until:
                raise TimeoutError
            return True

        def matters(path: str) -> bool:
            return in_time() and not (ignores_file(path, ignore) or self._kinds.includes(path))

        links = [link for link in self._links() if link not in self._hiding_links and not ignores_file(link, ignore)]
        hiding = [link for link in filter(self._exemptions.covers_link, links) if self._kinds.are_behind(link, in_time)]
        return [*self._link_groups(hiding), *self._git_groups(self._exemptions.unsaved_work(matters))]

    def _link_groups(self, links: Iterable[str]) -> Iterator[Group]:
        for link in links:
            full = os.path.join(self._root, link)
            with suppress(OSError):
                if os.path.islink(full):
                    group = Group(os.path.dirname(link), "link", HIDING_LINK, link, 1, target=os.path.realpath(full))
                    group.remedy = replacement_command(full)
                    group.copying_remedy = replacement_command(full, may_move=False)
                    yield group

    def _git_groups(self, found: Iterable[tuple[str, Reason]]) -> Iterator[Group]:
        for path, why in found:
            if os.path.basename(path) == ".git":
                yield repository_group(path, why)
                continue
            group = Group(os.path.dirname(path), "no kind", why, path, 1)
            with suppress(OSError):
                status = os.lstat(os.path.join(self._root, path))
                if self._is_known(path, status):
                    continue
                group.size_bytes = status.st_size
            yield group

    def _read(self, path: str) -> Folder:
        folder = self._aside.begin(path)
        if not folder.counted:
            with os.scandir(os.path.join(self._root, path)) as listing:
                for entry in takewhile(lambda _: not self._closed, listing):
                    self._aside.count_unmatched(folder, entry)
            folder.end()
        return folder

    def _link_found(self, path: str) -> None:
        self.blocked(path, EXTERNAL_LINK)

    @property
    def files(self) -> int:
        return sum(group.files for group in self.groups)

    @property
    def size_bytes(self) -> int:
        return sum(group.size_bytes for group in self.groups)

    async def now(self, rescan: Callable[[], Awaitable[None]] | None = None) -> Unprotected:
        """Update the list of unprotected files, or keep the old one if that is slow. Only `rescan` finds new files."""
        await _ends_within(self._refresh_in_thread(rescan, self._refresh), REFRESH_SECONDS_MAX)
        return self

    async def unreadable(self) -> list[str]:
        """Return an example of each group of files that the agent may not read. Usually this reads no disk."""
        denied = {path for path, each in self._blocked.copy().items() if each.why.code is Code.PERMISSION_DENIED}
        denied.discard("lost+found")  # a root that is a mount point has one, which only the superuser may read
        if not denied:
            return []
        await self.now()
        return [group.example for group in self.groups if group.reason == "unreadable" and group.example in denied]

    def recount(self, until: float, ignore: Sequence[str]) -> None:
        for count in (self.count, self._aside):
            count.recount(until, ignore)

    async def read_all(self, seconds: float, *, everywhere: bool = True) -> bool:
        """Update the list within `seconds`, or return False. `everywhere` includes the directories that scans skip."""
        work = self._refresh_in_thread(None, self._survey if everywhere else self._refresh)
        return await _ends_within(work, seconds) and not self._closed

    async def behind(self, asked_ns: int, unfinished: bool) -> dict[str, Reason]:
        """Return the watched files last changed before `asked_ns` that are not ingested yet, with reasons.
        Open files and incomplete checkpoints are included only with `unfinished`; open logs are never included.
        """
        reasons = IN_PROGRESS if unfinished else ("waiting",)
        return await asyncio.to_thread(self._behind, asked_ns, reasons)

    def _behind(self, asked_ns: int, reasons: Collection[str]) -> dict[str, Reason]:
        found = {}
        for path, blocked, (reason, size_bytes) in self._verified():
            if reason == "open" and path in self._logs:
                continue
            with suppress(FileNotFoundError, NotADirectoryError):
                if reason in reasons and size_bytes and os.stat(os.path.join(self._root, path)).st_ctime_ns <= asked_ns:
                    found[path] = blocked.why
        return found

    async def _refresh_in_thread(self, rescan: Callable[[], Awaitable[None]] | None, look: Callable[[], None]) -> None:
        if rescan is not None:
            await rescan()
        if not self._closed:
            await self._in_thread(look)

    def _refresh(self) -> None:
        if self._changed:
            self._changed = False
            folders = [*self.count.folders.values(), *self._aside.folders.values()]
            self._unmatched = [_group(unmatched) for unmatched in gathered(folders)]
        found = [*self._unmatched, *self._blocked_groups()]
        # A directory may have become a symlink since the last scan.
        refused = [PurePath(group.example) for group in found if group.reason == "refused"]
        parents = {str(parent) for path in refused for parent in path.parents[:-1]}
        found += self._link_groups(self._hiding_links | parents)
        found += self._git_groups(self._exemptions.unreadable())
        self.groups = sorted(found, key=lambda group: (not group.remedy, -group.size_bytes, group.example))

    def _blocked_groups(self) -> Iterable[Group]:
        groups: dict[tuple[str, bool, Category], Group] = {}
        for path, blocked, (reason, size_bytes) in self._verified():
            if reason == "waiting" and time.time() - blocked.since < INGESTING_SECONDS:
                continue
            if reason == "link" and (path in self._hiding_links or self._is_exempt_link(path)):
                continue
            whole = os.path.isdir(os.path.join(self._root, path))
            folder = path if whole else path.rpartition("/")[0]
            why = EXTERNAL_LINK if reason == "link" and whole else blocked.why
            first = Group(folder, reason, why, path, since=blocked.since, whole=whole)
            group = groups.setdefault((folder, whole, reason), first)
            group.files += blocked.files
            group.size_bytes += size_bytes
            group.sizes[path] = size_bytes
            group.since = min(group.since or blocked.since, blocked.since)
        return groups.values()

    def _is_exempt_link(self, path: str) -> bool:
        return self._exemptions.covers_link(path) and not self._kinds.includes(path)

    def _verified(self) -> Iterator[tuple[str, Blocked, tuple[Category, int]]]:
        """Yield each blocked path with its current state, and forget those that were ingested or deleted meanwhile."""
        blocked = self._blocked.copy()
        recorded = self._stats_at(list(blocked)) if blocked else ()
        for path in sorted(blocked):
            if (state := self._now(path, blocked[path], recorded)) is None:
                self.known(path)
            else:
                yield path, blocked[path], state

    def _now(
        self, path: str, blocked: Blocked, recorded: Collection[tuple[str, int, int, int]]
    ) -> tuple[Category, int] | None:
        """Return why a file is still not ingested, and its size, or None if it has been deleted or ingested."""
        full = os.path.join(self._root, path)
        try:
            status = os.lstat(full)
            is_link = stat.S_ISLNK(status.st_mode)
            target = os.stat(full) if is_link else status
            if (path, target.st_ino, target.st_size, target.st_mtime_ns) in recorded or self._is_known(path, target):
                return None
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError:
            return "unreadable", 0
        if is_link:
            return "link", 0
        is_denied = blocked.why.code is Code.PERMISSION_DENIED  # for a checkpoint, that may concern a file in it
        if stat.S_ISDIR(status.st_mode):
            if blocked.size_bytes is not None:
                return "unreadable" if is_denied else "incomplete", blocked.size_bytes
            found = blocked.scans >= self._scans - 1  # still blocked only if a recent scan reported it
            fault = "unreadable" if is_denied else _fault(full, os.R_OK | os.X_OK)
            return (fault, 0) if found else None
        if blocked.why == WAITING and not status.st_size:
            return None  # an empty file that will become a database; its first write is detected
        reasons: dict[str, Category] = {OPEN: "open", WAITING: "waiting"}
        return reasons.get(blocked.why) or _fault(full, os.R_OK), status.st_size


async def _ends_within(work: Coroutine[None, None, None], seconds: float) -> bool:
    task = asyncio.create_task(work)
    await asyncio.wait([task], timeout=seconds)  # a stopping watcher cancels this task, and not the caller
    return not (task.cancel() or task.cancelled() or task.exception())


def _is_text(path: str) -> bool:
    """Return whether a path is valid UTF-8, as artifact names must be."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return False
    return True


def _fault(full: str, rights: int) -> Category:
    return "refused" if os.access(full, rights) else "unreadable"


def _group(found: Unmatched) -> Group:
    group = Group(found.folder, "no kind", NO_KIND, found.example, found.files, found.size_bytes, sizes=found.sizes)
    group.whole = found.extent != "files"
    group.is_movable = found.extent == "tree"
    group.paths = tuple(found.paths())
    return group
