"""Reports the paths that users have emptied to `protocol.retention.files.propagation`, which decides what that deletes.

Only an inotify event counts, so a lost disk or an unmounted volume reports nothing. A burst of deletions is reported
when it has ended, unless it has emptied the root. A move is reported once its destination has been ingested.
"""

import asyncio
import json
import os
import re
import sqlite3
import stat
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched, chain, islice
from pathlib import Path, PurePosixPath

from node.base.files.paths import parent_of
from node.ingest.root.barrier import ingesting
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.inotify import LEAVING, Change, FileEvent
from node.ingest.root.missing_files import PLACES_PAGE
from node.ingest.root.removers import Removers
from protocol.clock import stamp_ms
from protocol.effects import Report
from protocol.errors import SporeError
from protocol.events import Vacated
from protocol.fleet import path_matches
from protocol.names import FOLDER_KIND, INDEX_KIND, InvalidNameError, called, check_path, is_folder, is_folder_path
from protocol.retention.collector.margins import DELETED_KEPT_MS
from protocol.retention.files.propagation import Propagation
from storage.files import FileLayer
from storage.portable.sqlite_files import database_of

FACT = "vacated_paths"  # the manifest key of the deletions and moves that have no tombstone yet
SPREAD_FACT = "deletions_spread_ms"  # when deletions were last reported
SUSPECT_FACT = "deletions_suspect_ms"  # that time, if the root was emptied or has lost its store since
SAVED_MAX = 10_000  # entries in `FACT`: about 1 MB
POLL_SECONDS = 0.25
QUIET_SECONDS = 2.0  # without a deletion; by then, a program that replaces a file has also begun the new one
BURST_SECONDS = 30.0  # a program may replace old files with new ones all day
BURST_SECONDS_MAX = 1800.0  # while hardly any file arrives, because the root may be about to be empty
FLUSH_SECONDS_MAX = 5.0  # the next start reports the rest
# An NFS client renames a deleted file that is open on its host (nfs_sillyrename in fs/nfs/unlink.c).
NFS_NAME = re.compile(r"\.nfs([0-9a-f]{16})[0-9a-f]{8}")  # the inode, and a counter
MARKERS_SECONDS = 600.0  # between clean-ups of a shared root's markers


def is_undoable(fact: str | None, now_ms: int) -> bool:
    """Whether the trash may still have what was deleted at the time in `SPREAD_FACT` or `SUSPECT_FACT`."""
    return now_ms < int(fact) + DELETED_KEPT_MS if fact else False


@dataclass(slots=True, eq=False)
class Vacancy:
    """A deleted or moved path. That of a directory ends in "/"."""

    path: str
    at_ms: int
    moved: bool
    destination: str = ""  # without a final "/"
    new_folder: str = ""  # the last new directory before a move, which may have received it before it had a watch

    def destination_of(self, path: str) -> str:
        """Return the new path of this file, or of one below this directory; "" if it is not known."""
        return self.destination and self.destination + path.removeprefix(self.path.removesuffix("/"))


class Vacancies:
    """Collects the deletions and moves in one root. Runs on the event loop."""

    def __init__(self, ingestor: Ingestor, propagation: Propagation, now_ms: Callable[[], int]) -> None:
        self._ingestor = ingestor
        self._propagation = propagation
        self._now_ms = now_ms
        self._own = ingestor.blobstore.revalidator.places.own_removals
        self._saved = ingestor.manifest.fact(FACT) or "[]"
        self._burst = [Vacancy(*fields) for fields in json.loads(self._saved)]
        self._unreported = dict.fromkeys(self._burst)
        self._moves: dict[int, Vacancy] = {}  # of this burst, by the cookie of their events
        self._new_folder = ""  # the last one that was created
        self._deleted_at = 0.0
        self._shrinkage = 0  # in this burst: positive if over twice as many files were deleted as have arrived
        self._new_entries: set[str] = set()  # created directly in the root during this burst
        self._saved_counts = (0, 0, -1)
        self._noted_count = 0
        self._has_lost_events = False
        self._unnamed_in: dict[str, set[int]] = {}  # by directory: the inodes that `_find_unnamed` will look for
        self._wake = asyncio.Event()

    def on_event(self, event: FileEvent) -> None:
        if not any(self._propagation.prefixes()):
            return
        if event.change is Change.OVERFLOW:
            self._has_lost_events = bool(self._burst)
        elif event.change is Change.GONE and (renamed := NFS_NAME.fullmatch(event.path.rpartition("/")[2])):
            self._note_unnamed(parent_of(event.path), int(renamed[1], 16))
        elif event.change in LEAVING:
            with suppress(InvalidNameError):
                self._note(check_path(event.path) + "/" * (event.change is not Change.GONE), event.cookie)
        elif event.cookie in self._moves:
            self._moves.pop(event.cookie).destination = event.path
        else:
            self._note_arrival(event)

    def _note_unnamed(self, folder: str, inode: int) -> None:
        if folder not in self._unnamed_in:
            self._ingestor.spawn(self._find_unnamed(folder))
        self._unnamed_in.setdefault(folder, set()).add(inode)

    async def _find_unnamed(self, folder: str) -> None:
        """Find the open files that were deleted from a directory on NFS. Their events have only the `NFS_NAME`.

        Other missing files may have been moved on another host. The manifest has no inode of a live database or log.
        """
        ingestor = self._ingestor
        inodes = self._unnamed_in.pop(folder)
        with suppress(SporeError, sqlite3.Error):
            named = [path for path in await self._paths_below(folder and f"{folder}/") if parent_of(path) == folder]
            present = {path for path, place in ingestor.manifest.places_at(named).items() if place.inode in inodes}
            present.update(path for path in named if path in ingestor.databases or ingestor.live.follows(path))
            for path in await asyncio.to_thread(self._vacant_among, present):
                ingestor.gone(Path(path))
                self._note(path, cookie=0)

    def _note_arrival(self, event: FileEvent) -> None:
        if event.change is Change.FOLDER_NEW:
            self._new_folder = event.path
        if not self._burst:
            return
        if event.change in (Change.WRITTEN, Change.FOLDER_NEW):
            self._shrinkage -= 2
        if event.change in (Change.CREATED, Change.FOLDER_NEW) and "/" not in event.path:
            self._new_entries.add(event.path)

    def _note(self, path: str, cookie: int) -> None:
        ingestor = self._ingestor
        if database_of(path) or self._own.by_this_agent(path):
            return
        if not cookie:
            self._deleted_at = time.monotonic()
            self._shrinkage += bool(self._burst)
        is_being_read = path in ingestor.running or path in ingestor.databases or ingestor.live.follows(path)
        if not (is_folder_path(path) or is_being_read or self._propagation.states_at(path)):
            return
        vacancy = Vacancy(path, self._now_ms(), bool(cookie), new_folder=self._new_folder if cookie else "")
        self._noted_count += 1
        self._burst.append(vacancy)
        self._unreported[vacancy] = None
        if cookie:
            self._moves[cookie] = vacancy
        self._wake.set()

    # --- bursts ---

    async def run(self) -> None:
        while True:
            self._wake.clear()
            if self._burst and self._ingestor.root_scanned:
                await self._end_burst()
            await self._save()
            await (self._wake.wait() if self._saved == "[]" else asyncio.sleep(POLL_SECONDS))

    async def flush(self) -> None:
        """Wait briefly for the tombstones of the last deletions, because this machine may never start again."""
        until = time.monotonic() + FLUSH_SECONDS_MAX
        while (self._unreported or self._saved != "[]") and time.monotonic() < until:  # noqa: ASYNC110 - once per run
            await asyncio.sleep(POLL_SECONDS)

    async def delete_markers(self) -> None:
        while True:
            await asyncio.sleep(MARKERS_SECONDS)
            await asyncio.to_thread(self._own.delete_old_markers)

    async def _end_burst(self) -> None:
        """Wait until the deletions have stopped, and then start their report."""
        is_emptied = await self._wait_for_end()
        if self._has_lost_events:
            await self._note_missed_deletions()
        burst = self._burst
        self._burst = []
        self._moves.clear()
        self._new_entries.clear()
        self._shrinkage = 0
        self._new_folder = ""
        has_names = any(self._propagation.states_at(vacancy.path) for vacancy in burst)
        if not is_emptied:
            self._ingestor.spawn(self._report_burst(burst))
            if has_names:
                await self._try_set_fact(SPREAD_FACT, str(self._now_ms()))
            return
        for vacancy in burst:
            del self._unreported[vacancy]
        spread_ms = self._ingestor.manifest.fact(SPREAD_FACT)
        has_spread = is_undoable(spread_ms, self._now_ms())
        if has_names or has_spread:
            why = "the root was emptied, which deletes nothing on other nodes; for that, use `spore rm`"
            if has_spread:
                why += "; earlier deletions may have spread, and `spore undelete --list` shows them"
                await self._try_set_fact(SUSPECT_FACT, spread_ms)
            self._ingestor.report(Report("warning", "delete_refused", why))

    async def _wait_for_end(self) -> bool:
        """Wait until the deletions have stopped, also in unwatched directories. Return whether the root was emptied."""
        removers = Removers(self._ingestor.root, self._ingestor.started_watcher.is_watched)
        began = time.monotonic()
        await asyncio.to_thread(removers.has_freed_inodes)
        is_emptied = False
        may_continue = True
        earliest_end = began
        while may_continue or time.monotonic() < self._end_of_burst(began):
            await self._save()
            await asyncio.sleep(POLL_SECONDS)
            now = time.monotonic()
            may_continue = True
            if now >= max(earliest_end, self._end_of_burst(began)):
                folders = {parent_of(each.path.removesuffix("/")) for each in self._burst if not each.moved}
                is_over = is_emptied or now >= began + BURST_SECONDS_MAX
                may_continue = not is_over and await asyncio.to_thread(removers.may_continue, folders)
                earliest_end = now + QUIET_SECONDS
            is_emptied = is_emptied or await asyncio.to_thread(self._is_root_emptied)
        return is_emptied

    def _end_of_burst(self, began: float) -> float:
        longest = BURST_SECONDS_MAX if self._shrinkage > 0 else BURST_SECONDS
        return min(max(began, self._deleted_at) + QUIET_SECONDS, began + longest)

    def _is_root_emptied(self) -> bool:
        """Whether the root has lost its store, or has only what `rm -r *` leaves and what was created since."""
        with suppress(OSError), os.scandir(self._ingestor.root) as entries:
            visible = (entry.name for entry in entries if not entry.name.startswith((".", "lost+found")))
            if any(name not in self._new_entries for name in visible):
                return not self._ingestor.blobstore.store.present(FileLayer())
        return True

    async def _note_missed_deletions(self) -> None:
        """After an overflow of inotify's queue, look for more missing files in the burst's top-level directories."""
        self._has_lost_events = False
        for top in {vacancy.path.partition("/")[0] for vacancy in self._burst}:
            vacant = await asyncio.to_thread(self._vacant_among, await self._paths_below(f"{top}/"))
            paths = filter(self._ingestor.manifest.place, vacant)  # the others were missing before
            missed = [Vacancy(path, self._burst[0].at_ms, moved=True) for path in paths]
            self._burst += missed
            self._unreported |= dict.fromkeys(missed)

    async def _save(self) -> None:
        waiting = self._propagation.waiting
        counts = (len(self._unreported), len(waiting), self._noted_count)
        if counts == self._saved_counts:
            return
        self._saved_counts = counts
        entries: Iterable[Vacancy | Vacated] = chain(self._unreported, (each.event for each in waiting.values()))
        unfinished = ((each.path, each.at_ms, each.moved, each.destination.removesuffix("/")) for each in entries)
        text = json.dumps(list(islice(unfinished, SAVED_MAX)))
        if text != self._saved:
            await self._ingestor.committed()  # the tombstones of the others
            await self._try_set_fact(FACT, text)
            self._saved = text

    async def _try_set_fact(self, key: str, value: str | None) -> None:
        with suppress(SporeError, sqlite3.Error):  # deletions must also work on a full disk
            await self._ingestor.manifest.set_fact(key, value)

    # --- reports ---

    async def _report_burst(self, burst: list[Vacancy]) -> None:
        """Report the deletions at once, and each move when its file may have its new name."""
        ingestor = self._ingestor
        has_moves = any(vacancy.moved for vacancy in burst)
        if has_moves:
            await ingestor.started_watcher.handled_events()
        await asyncio.to_thread(self._find_destinations, burst)
        busy = set(ingesting(ingestor))
        while burst:
            busy.intersection_update(ingesting(ingestor))
            last_ms = max(vacancy.at_ms for vacancy in burst)
            stuck = await self._not_ingested(last_ms) if has_moves else set()
            ready = []
            for vacancy in burst:
                awaits_destination = vacancy.moved and (busy or (vacancy.destination or vacancy.new_folder) in stuck)
                if not (awaits_destination or vacancy.path.removesuffix("/") in busy):
                    ready.append(vacancy)
            with suppress(SporeError, sqlite3.Error):  # the next round repeats it
                await self._report(ready)
            burst = [vacancy for vacancy in burst if vacancy in self._unreported]
            await asyncio.sleep(POLL_SECONDS)

    def _find_destinations(self, burst: list[Vacancy]) -> None:
        """Complete the moves into a directory that had no watch, as after `mkdir old; mv x old/`. Blocks."""
        for vacancy in burst:
            path = f"{vacancy.new_folder}/{PurePosixPath(vacancy.path).name}"
            if vacancy.new_folder and not vacancy.destination and os.path.lexists(self._ingestor.root / path):
                vacancy.destination = path

    async def _not_ingested(self, since_ms: int) -> set[str]:
        """Return the files and directories that match a kind but have no record yet, and all their parents.

        A database or log whose name a user has deleted after `since_ms` needs no record any more.
        """
        ingestor = self._ingestor
        watcher = ingestor.started_watcher
        blocked = [path for path in watcher.unprotected.paths() if path not in watcher.logs]
        paths = await asyncio.to_thread(lambda: [path for path in blocked if not ingestor.is_known_or_gone(path)])
        paths += [path for path, _ in ingestor.folders.being_written()]
        live = ingestor.databases.paths()
        for path in filter(ingestor.live.follows, watcher.being_written):
            if kind := ingestor.fleet().kind_of_path(path):
                live[ingestor.databases.name_of(kind.name, path)] = path
        for name, path in live.items():
            was_removed = any(stamp_ms(each.hlc) >= since_ms for each in self._propagation.ctx.versions(name))
            if not (was_removed or self._propagation.names.states(name)):
                paths.append(path)
        return {*paths, *(str(parent) for path in paths for parent in PurePosixPath(path).parents)} - {""}

    async def _report(self, vacancies: list[Vacancy]) -> None:
        ingestor = self._ingestor
        await ingestor.committed()
        causes: dict[str, Vacancy] = {}
        for vacancy in vacancies:
            causes[vacancy.path] = vacancy
            if vacancy.moved and is_folder_path(vacancy.path):
                for path in await self._paths_below(vacancy.path):
                    if path not in causes:  # otherwise it had left the directory before
                        causes[path] = vacancy
        for page in batched(causes, PLACES_PAGE, strict=False):
            arriving = [state for path in page for state in self._propagation.states_at(path)]
            while arriving := list(filter(self._propagation.ctx.is_naming, arriving)):  # noqa: ASYNC110 - rare
                await asyncio.sleep(POLL_SECONDS)  # a location that is committed later would cancel the deletion
            await ingestor.missing.check(list(ingestor.manifest.places_at(page).values()))
            vacant = await asyncio.to_thread(self._vacant_among, page)
            destinations = {path: causes[path].destination_of(path) for path in vacant}
            destinations = await asyncio.to_thread(self._without_left, destinations)
            for path, parents in vacant.items():
                cause = causes[path]
                ingestor.post(Vacated(path, cause.at_ms, cause.moved, parents, destinations.get(path, "")))
            await ingestor.committed()
        for vacancy in vacancies:
            del self._unreported[vacancy]

    def _without_left(self, destinations: dict[str, str]) -> dict[str, str]:
        """Omit the watched destinations that their file has left again, perhaps before it got a name there. Blocks."""
        fleet = self._ingestor.fleet()

        def was_left(path: str) -> bool:
            if not self._is_vacant(path):
                return False
            if not is_folder_path(path):
                return fleet.kind_of_path(path) is not None
            patterns = (pattern.removesuffix("/") for kind in fleet.kinds for pattern in kind.folders)
            is_stated = any(path_matches(pattern, path.removesuffix("/")) for pattern in patterns)
            return is_stated or fleet.kind_of_path(f"{path}file") is not None

        return {old: new for old, new in destinations.items() if new and not was_left(new)}

    async def _paths_below(self, top: str) -> list[str]:
        """Return the paths that names have below a directory. Their files may have left the manifest already."""
        paths = []
        for folder, prefix in self._propagation.prefixes():
            if not (top.startswith(folder) or folder.startswith(top)):
                continue
            for wrapper in ("", f"{FOLDER_KIND}/", f"{INDEX_KIND}/"):
                for record in await self._ingestor.manifest.queries.beginning(wrapper + prefix + top[len(folder) :]):
                    paths.append(folder + called(record.name).removeprefix(prefix) + "/" * is_folder(record.name))
        return paths

    def _vacant_among(self, paths: Iterable[str]) -> dict[str, int]:
        """Return the paths that are empty, although the store is there and no agent has emptied them. Blocks.

        Each has the number of its parent directories that are gone too.
        """
        vacant = [path for path in paths if self._is_vacant(path) and not self._own.by_any_agent(path)]
        parents = {path: sum(self._is_vacant(f"{each}/") for each in PurePosixPath(path).parents) for path in vacant}
        return parents if self._ingestor.blobstore.store.present(FileLayer()) else {}

    def _is_vacant(self, path: str) -> bool:
        try:
            status = os.lstat(f"{self._ingestor.root}/{path}")
        except OSError as error:
            return isinstance(error, FileNotFoundError | NotADirectoryError)
        return stat.S_ISDIR(status.st_mode) and not is_folder_path(path)
