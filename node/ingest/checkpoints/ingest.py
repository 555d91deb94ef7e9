"""The intake of folders that are one artifact each: a checkpoint is taken in when it is complete, whole, or not at all.

A look reads the whole folder. What its writer still lacks is waited for, and named; so is a file that a program has
open. Where the writer leaves no mark that says it is done, the folder must have stood still from one look to the next.
One that is never completed is kept as `NAME~incomplete` after ten minutes without a change: our rules may be wrong
about it, and its name shall never mean half a checkpoint. One from which files were only taken away is no new version:
it is being deleted, or whoever did that died. The folder of a run that logs into it is no checkpoint: until the run
ends, what it has so far is copied now and then, as an open log is. So is a complete folder with an open log in it.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from node.ingest.checkpoints.contents import (
    broken_link,
    database_in,
    left_out_of,
    mark_without_logs,
    open_file,
    save_time_ns,
    saved_before,
)
from node.ingest.checkpoints.frameworks import Checkpoint, holds_others, will_be_renamed, writer_of
from node.ingest.checkpoints.matcher import Units
from node.ingest.context import IngestContext, Taken
from node.ingest.found import FolderFound, found_at
from node.ingest.open_logs import BYTES_PER_SECOND, folder_so_far
from protocol.clock import modified_ns
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, code_of
from protocol.events import Withdrawn
from protocol.names import INCOMPLETE, InvalidNameError, folder_name, name_apart, name_of
from protocol.values import LINK_MARK, NO_DIGEST, OPEN_MARK, ROTATED_MARK, Digest, Record, State
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.blobstore.claims import UNHEARD_SECONDS
from storage.errors import ClaimedElsewhereError, FileChangingError, FileGoneError, StoreError

WORKERS = 4  # folders pinned, read and hashed at once: a large one must not keep others waiting to be pinned
LOOK_SECONDS_MIN = 0.1  # between two looks at one folder, and at least four times as long as a look takes
INCOMPLETE_SECONDS = 600.0  # no writer pauses for so long in the middle of a checkpoint
RETRY_SECONDS = 30.0  # after a failure
UNCHANGED_SECONDS = 600.0  # a known folder of which no change was told is read again after this
FLEET_SECONDS = 5.0  # between looks whether all members know folders
OWN_LINKS = {"logs/debug-core.log"}  # wandb links its own log in the user's cache into every run: no result

Result = TypeVar("Result")


@dataclass(slots=True)
class Waiting:
    """A folder to be looked at, or looked at again."""

    found: FolderFound
    due: float = 0.0
    mark: int = 0  # as the last look saw it
    looked_at: float = 0.0
    why: Reason = NO_REASON  # what it lacks
    copied: float = 0.0  # when it was, as far as its program had written it; until somebody asks, the next has time
    taken: tuple[int, float] = (0, 0.0)  # `Look.without_logs` of the last copy, and when its logs are due again
    had_writer: bool = False  # `Look.has_writer` of the last look
    asked: bool = False  # somebody waits to hear whether that is still so
    claimed: bool = False  # by another member of the sharing group
    orphaned: bool = False  # and that one did not accept it, although it had time


@dataclass(frozen=True, slots=True)
class Look:
    """What one look at a folder found."""

    tree: Tree
    folders: tuple[str, ...]  # in it, to be watched
    known: bool = False
    lacks: str = ""  # what its writer, or a program that has a file open, is still to do
    has_writer: bool = False  # a program has a file in it open for writing
    marked: bool = False  # its writer left the mark that it leaves last
    goes_on: bool = False  # its program does, and what it has so far is of use
    without_logs: int = 0  # of a complete folder with an open log: a mark of its other files
    grouping: bool = False  # checkpoints were saved into it, beside a model: each is an artifact, and it is none
    rest_of: Digest | None = None  # a version that has all its files, and had more


class WholeFolders:
    """Of one intake; all methods run on the event loop."""

    def __init__(self, ingestor: IngestContext) -> None:
        self._ingestor = ingestor
        self._threads = ThreadPoolExecutor(WORKERS, "folders")
        self._reading = threading.Lock()  # side by side, thousands of short calls take several times as long
        self._waiting: dict[str, Waiting] = {}
        self._busy: set[str] = set()
        self.remainders: dict[str, Digest] = {}  # directories that lost some files, and the version that they were
        self._settled: dict[str, float] = {}  # known folders, and when they were read
        self._asked = 0.0  # when somebody last wanted to know whether all is safe
        self._apart: set[str] = set()  # artifacts that too few members can hold
        self._given_up: dict[str, int] = {}  # no artifacts any more, with the marks that they had
        self._wake = asyncio.Event()

    def units(self) -> Units:
        """Which folders of the root are one artifact, by the hosts file in force."""
        kinds = self._ingestor.fleet().kinds
        units = Units(
            os.path.realpath(self._ingestor.root),
            {kind.name: kind.folders for kind in kinds},
            {kind.name: kind.usual_folders for kind in kinds},
            self._mark_of,
        )
        units.together = not self._ingestor.without_folders()
        return units

    def _mark_of(self, path: str) -> int | None:
        """Of a folder that is kept as one artifact."""
        place = self._ingestor.blobstore.place_at(path) if path not in self._apart else None
        return place.inode if place is not None and place.inode != self._given_up.get(path) else None

    def _follow_fleet(self) -> None:
        """While a member is there that knows no folders, each file goes by itself, and so do those of a folder that is
        not safe yet."""
        watcher, together = self._ingestor.watcher, not self._ingestor.without_folders()
        if watcher is None or watcher.units.together == together:
            return
        units = watcher.units
        kept = {path for path in list(units.found) if together or self._is_safe(path)}  # asked before anything changes
        units.together = together
        self._apart = {f"{path}/" for path in list(units.found) if not together and path not in kept}
        for path in self._apart:
            units.forget(path[:-1])
            self._waiting.pop(path[:-1], None)
        if self._apart:
            self._ingestor.spawn(watcher.rescan())

    def _is_safe(self, path: str) -> bool:
        place = self._ingestor.manifest.place(f"{path}/")
        return place is not None and (place.published or self._ingestor.is_durable(place.digest))

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def found(self, found: FolderFound) -> None:
        """Something happened in a folder, or a scan came across it."""
        settled = self._settled.get(found.path)
        if not found.live and settled is not None and time.monotonic() - settled < UNCHANGED_SECONDS:
            return
        self._settled.pop(found.path, None)
        waiting = self._waiting.setdefault(found.path, Waiting(found))
        waiting.found = replace(found, live=found.live or waiting.found.live)
        if waiting.copied > self._asked:
            if found.live:  # its program may have ended; a look copies nothing before that or the next interval
                waiting.due = min(waiting.due, waiting.copied + max(LOOK_SECONDS_MIN, self._settle_seconds))
                self._wake.set()
            return
        waiting.due = min(waiting.due, time.monotonic())
        self._ingestor.writing.set()
        self._wake.set()

    def look_closely(self) -> None:
        """The next scan is to read every folder, whether or not a change was told."""
        self._settled.clear()
        self._asked = time.monotonic()
        for waiting in self._waiting.values():
            if waiting.why:  # it may have been completed, or removed
                waiting.due, waiting.asked = 0.0, True
        self._wake.set()

    def taking_in(self) -> Iterator[str]:
        """Folders that may still be taken in soon: not those that lack something."""
        yield from self._busy
        waiting = (each for each in self._waiting.values() if each.asked or not (each.why or each.claimed))
        yield from (each.found.path for each in waiting if each.copied <= self._asked)

    def being_written(self) -> Iterator[tuple[str, str]]:
        """Folders that are not taken in yet, with their kinds: not those of runs, which are copied now and then."""
        kinds = self._ingestor.watcher.units.found if self._ingestor.watcher is not None else {}
        for path in dict.fromkeys([*self._busy, *self._waiting]):
            if kinds.get(path) and not (path in self._waiting and self._waiting[path].copied):
                yield path, kinds[path]

    def incomplete(self) -> dict[str, Reason]:
        """Folders that are not taken in, and what each lacks."""
        return {path: waiting.why for path, waiting in self._waiting.items() if waiting.why}

    async def run(self) -> None:
        while True:
            with suppress(sqlite3.Error):  # the manifest cannot be read now: it is asked again soon
                self._follow_fleet()
            now = time.monotonic()
            due = [path for path, waiting in self._waiting.items() if waiting.due <= now and path not in self._busy]
            for path in due:
                self._busy.add(path)
                self._ingestor.spawn(self._look_at(path, self._waiting.pop(path)))
            self._wake.clear()
            pending = [waiting.due for path, waiting in self._waiting.items() if path not in self._busy]
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, min([*pending, now + FLEET_SECONDS]) - time.monotonic())):
                    await self._wake.wait()

    async def _look_at(self, path: str, waiting: Waiting) -> None:
        try:
            began, waiting.asked = time.monotonic(), False
            half = self._is_kept_as_half(waiting.found)
            versions = self._ingestor.manifest.versions(self._name(waiting.found))
            look = await self._in_thread(self._look, path, half, versions)
            self.remainders.pop(path, None)
            if look is None:
                self._gone(path)
            elif look.goes_on:
                await self._copy(waiting, look, began)
            elif look.known or (half and look.lacks and self._is_taken(path, look)) or self._is_safe_rest(path, look):
                self._known(path)
            elif look.grouping:
                self._take_apart(path, f"checkpoints were saved into {path}")
            elif (due := self._decide(path, waiting, look, began)) is not None:
                self._again(path, replace(waiting, due=due))
            else:
                await self._accept(waiting.found, look, take_over=waiting.orphaned)
        except ClaimedElsewhereError as claim:
            self._leave_to(path, waiting, claim)
        except FileChangingError:
            self._again(path, replace(waiting, due=time.monotonic() + LOOK_SECONDS_MIN, mark=0))
        except (FileGoneError, FileNotFoundError):
            self._gone(path)
        except Exception as error:  # whatever it is: this folder waits, and the others go on
            why = f"{error}" if isinstance(error, StoreError | InvalidNameError | OSError) else repr(error)
            failure = Reason(code_of(error), f"{path} was not accepted: {why}")
            self._ingestor.say_once(path, "error", "not_accepted", failure)
            self._again(
                path, replace(waiting, due=time.monotonic() + RETRY_SECONDS, why=_incomplete(why, failure.code))
            )
        finally:
            self._busy.discard(path)
            self._wake.set()

    def _leave_to(self, path: str, waiting: Waiting, claim: ClaimedElsewhereError) -> None:
        """The claimer accepts it; one that has not done so after a long time died, and we do."""
        if waiting.orphaned:  # it has: only what was not recorded can be taken over
            self._known(path)
            return
        if self._ingestor.watcher is not None:
            self._ingestor.watcher.liveness.held_up(f"{path}/")
        left_seconds = UNHEARD_SECONDS - claim.age_seconds
        due = time.monotonic() + max(LOOK_SECONDS_MIN, left_seconds)
        self._again(path, replace(waiting, due=due, claimed=True, orphaned=left_seconds <= 0))

    def _again(self, path: str, waiting: Waiting) -> None:
        """What was heard of it meanwhile counts, too."""
        newer = self._waiting.get(path)
        self._waiting[path] = replace(waiting, due=min(waiting.due, newer.due)) if newer is not None else waiting

    def _gone(self, path: str) -> None:
        self._ingestor.gone(Path(path))
        if self._ingestor.watcher is not None:
            self._ingestor.watcher.units.forget(path)
            self._ingestor.watcher.liveness.known(f"{path}/")

    def _known(self, path: str) -> None:
        self._settled[path] = time.monotonic()
        if self._ingestor.watcher is not None:
            self._ingestor.watcher.liveness.known(f"{path}/")
            self._ingestor.watcher.unprotected.known(path)

    def _take_apart(self, path: str, why: str) -> None:
        """What lies in it is looked at by itself from now on."""
        place = self._ingestor.manifest.place(f"{path}/")
        if place is not None:
            self._ingestor.post(Withdrawn(place, why))
        if (known := self._ingestor.blobstore.place_at(f"{path}/")) is not None:
            self._given_up[known.path] = known.inode
        if self._ingestor.watcher is not None:
            self._ingestor.watcher.units.forget(path)
            self._ingestor.watcher.liveness.known(f"{path}/")
            self._ingestor.watcher.unprotected.known(path)
            self._ingestor.spawn(self._ingestor.watcher.rescan())

    def _is_kept_as_half(self, found: FolderFound) -> bool:
        """Whether what its user has there is kept as an incomplete folder only: what completes it may lie beside it."""
        manifest = self._ingestor.manifest
        place = manifest.place(f"{found.path}/")
        if place is None or place.published:
            return False
        copied = place.digest == NO_DIGEST
        records = manifest.versions(self._name(found))[:1] if copied else manifest.sharers(place.digest)
        return bool(records) and all(OPEN_MARK in record.meta for record in records)

    def _is_taken(self, path: str, look: Look) -> bool:
        """Whether it was taken in just as it is now."""
        place = self._ingestor.manifest.place(f"{path}/")
        return place is not None and place.inode == look.tree.mark

    def _is_safe_rest(self, path: str, look: Look) -> bool:
        """Whether it is the rest of a version that other nodes have. Here that is not held any more."""
        if look.rest_of is None:
            return False
        self.remainders[path] = look.rest_of
        place = self._ingestor.manifest.place(f"{path}/")
        if place is not None and place.digest == look.rest_of:
            self._ingestor.post(Withdrawn(place, f"files were removed from {path}"))
        return self._ingestor.is_durable(look.rest_of)

    # Whether it is complete.

    def _look(self, path: str, half: bool, versions: Sequence[Record]) -> Look | None:
        """In a thread. None when it is gone. `half`: it is kept as an incomplete one. `versions`: of its name."""
        folder = self._ingestor.root / path
        try:
            with self._reading:
                tree, broken = _read(folder)
                mark = tree.mark  # of thousands of files, and the loop asks for it, too
        except (FileNotFoundError, NotADirectoryError):
            return None
        paths = [entry.path for entry in tree.listing.entries]
        folders = tuple(sorted({path.rpartition("/")[0] for path in paths} - {""}))
        if (watcher := self._ingestor.watcher) is not None:
            for inside in tree.left_out.keys() - OWN_LINKS:
                watcher.unprotected.count.pass_link(f"{path}/{inside}")
        known = self._ingestor.blobstore.place_at(f"{path}/")
        if known is None:
            self._ingestor.blobstore.recognition.links.wait_for_record(f"{path}/", tree.mtime_ns)
        watched = watcher is not None and bool(watcher.units.found.get(path))
        known = self._ingestor.blobstore.recognition.revalidate_folder(known, tree, watched)
        is_same = known is not None and known.inode == mark
        if (is_same and not (half or broken)) or self._is_kept_by_file(path, tree):
            return Look(tree, folders, known=True)
        if (rest_of := self._rest_of(tree, versions)) is not None:
            return Look(tree, folders, lacks="files were removed from it", rest_of=rest_of)
        names = {path.partition("/")[0] for path in paths}
        writer, temp_file = writer_of(folder.name, names), will_be_renamed(folder.name, names)
        if writer is None and not temp_file and self._groups_others(path, names):
            return Look(tree, folders, grouping=True)
        lacks = "its name is a temporary one" if temp_file else broken
        writing = open_file(folder, tree, logs=False)
        lacks = lacks or writing or database_in(paths)
        marker = self._marker(path)
        lacks = lacks or (f"{marker} is missing" if marker and marker not in names else "")
        log, marked = open_file(folder, tree, logs=True), False
        if writer is not None:
            checkpoint = Checkpoint(folder, tree)
            lacks, marked = lacks or writer.lacks(checkpoint), writer.has_ended(checkpoint)
        others = [version for version in versions if version.origin != self._ingestor.node]
        if lacks and not (writing or log) and (intact := _damaged_copy_of(tree, others)) is not None:
            return Look(tree, folders, lacks=lacks, rest_of=intact)
        look = Look(tree, folders, lacks=lacks or log, has_writer=bool(writing or log), marked=marked)
        if writer is not None and writer.goes_on:
            return replace(look, goes_on=bool(look.lacks))
        if log and not lacks and (writer or marker) and (rest := mark_without_logs(tree, self._settle_seconds)):
            return replace(look, goes_on=True, without_logs=rest)
        return look

    @property
    def _settle_seconds(self) -> float:
        return self._ingestor.fleet().routing_for(self._ingestor.node).settle_seconds

    def _rest_of(self, tree: Tree, versions: Sequence[Record]) -> Digest | None:
        """The version that it was until files were removed, if nothing in it was written since."""
        since = (each.digest for each in versions if each.state is State.LIVE and tree.mtime_ns <= modified_ns(each))
        return next((digest for digest in since if self._ingestor.blobstore.trees.is_rest_of(digest, tree)), None)

    def _groups_others(self, path: str, names: set[str]) -> bool:
        watcher = self._ingestor.watcher
        return holds_others(names) and watcher is not None and not watcher.units.is_stated(path)

    def _marker(self, path: str) -> str | None:
        """The file that the hosts file waits for."""
        units = self._ingestor.watcher.units if self._ingestor.watcher is not None else None
        kind = self._ingestor.fleet().kind(units.found.get(path, "") if units is not None else "")
        return kind.complete if kind is not None else None

    def _is_kept_by_file(self, path: str, tree: Tree) -> bool:
        """Whether each file in it is an artifact of its own already, as an older release made them: they stay so."""
        blobstore, files = self._ingestor.blobstore, 0
        for index, entry in enumerate(tree.listing.entries):
            if entry.type == "file":
                place, (inode, size, mtime_ns) = blobstore.place_at(f"{path}/{entry.path}"), tree.stamp(index)
                if place is None or (place.inode, place.size, place.mtime_ns) != (inode, size, mtime_ns):
                    return False
                files += 1
        return files > 0

    def _decide(self, path: str, waiting: Waiting, look: Look, began: float) -> float | None:
        """When it is looked at again; None when it is to be taken in now."""
        now, watcher = time.monotonic(), self._ingestor.watcher
        if watcher is not None:
            watcher.watch_below(path, look.folders)
        settle = self._settle_seconds
        waiting.copied = 0.0
        stood_still = waiting.mark == look.tree.mark
        if not stood_still:
            waiting.mark, waiting.looked_at = look.tree.mark, now
        waiting.why = _incomplete(look.lacks)
        pause = max(LOOK_SECONDS_MIN, 4 * (now - began))
        if look.lacks:
            if stood_still and now - waiting.looked_at >= INCOMPLETE_SECONDS:
                return None
            if watcher is not None:
                files = sum(entry.type == "file" for entry in look.tree.listing.entries)
                watcher.unprotected.held_up(path, waiting.why, files, look.tree.size_bytes)
                watcher.liveness.held_up(f"{path}/")
            return now + max(pause, settle)
        if look.marked or (stood_still and now - waiting.looked_at >= settle):
            return None
        return max(now + pause, waiting.looked_at + settle)

    # Taking it in.

    async def _copy(self, waiting: Waiting, look: Look, began: float) -> None:
        """Of a run that goes on, what there is by now, unless it has not changed; then it is looked at again."""
        path = waiting.found.path
        interval = self._ingestor.fleet().routing_for(self._ingestor.node).auto_sync_interval_seconds
        pause, taken = max(interval, look.tree.size_bytes / BYTES_PER_SECOND), waiting.taken
        if self._ingestor.watcher is not None:
            self._ingestor.watcher.watch_below(path, look.folders)
        is_due = look.without_logs != taken[0] or began >= taken[1] or waiting.copied <= self._asked
        was_closed = waiting.had_writer and not look.has_writer
        if (is_due or was_closed) and not self._is_taken(path, look):
            await self._accept(waiting.found, look, take_over=False)
            taken = look.without_logs, began + pause
        elif not is_due:
            pause = max(LOOK_SECONDS_MIN, taken[1] - time.monotonic())
        self._known(path)
        if look.without_logs:  # new weights do not wait for the pace of its log
            pause = max(LOOK_SECONDS_MIN, self._settle_seconds)
        if path in self._waiting:  # something happened during this look
            pause = min(pause, max(LOOK_SECONDS_MIN, self._settle_seconds))
        due = time.monotonic() + (pause if began > self._asked else 0.0)
        self._waiting[path] = Waiting(waiting.found, due, copied=began, taken=taken, had_writer=look.has_writer)

    def _name(self, found: FolderFound) -> str:
        """Of its record; empty for one that no kind takes."""
        kind = self._ingestor.fleet().kind(found.kind)
        per_node = kind is not None and kind.namespace == "node"
        return folder_name(name_of(kind.name, found.path, self._ingestor.node, per_node)) if kind is not None else ""

    async def _accept(self, found: FolderFound, look: Look, take_over: bool) -> None:
        ingestor, path = self._ingestor, f"{found.path}/"
        name = self._name(found)
        if not name:  # it was put, and published here: what its user makes of it is no artifact
            self._take_apart(found.path, f"{path} was changed")
            return
        status = await self._in_thread(os.stat, ingestor.root / path)  # afterwards its trainer may have deleted it
        seen = found_at(path, found.kind, status)
        accept = partial(ingestor.blobstore.accept_folder, take_over=take_over)
        if look.goes_on or look.tree.linked:
            accept = partial(folder_so_far, ingestor.blobstore, take_over=take_over)
        accepted = await self._in_thread(accept, path, look.tree)
        if look.tree.left_out:
            why = Reason(Code.UNSUPPORTED_FILE, f"{found.path} {left_out_of(look.tree.left_out)}")
            ingestor.say_once(found.path, "warning", "left_out", why)
        if look.lacks and not look.goes_on:
            name = name_apart(name, INCOMPLETE)
            why = f"{found.path} is incomplete ({look.lacks}), and is kept as {name}"
            ingestor.report(Report("warning", "incomplete", why))
        await ingestor.wait_for_space()  # its files have names of ours by now
        known = found.live or ingestor.is_new(name, seen, accepted)
        meta = ((OPEN_MARK,) if look.lacks else ()) + saved_before(look.tree, ingestor.manifest.versions(name))
        if look.tree.linked:  # the user's folder stays as it is, and our copy may be evicted as replicas are
            meta += (LINK_MARK, ROTATED_MARK)
        saved_ns = 0 if look.lacks else save_time_ns(look.tree)
        ingestor.put(name, Taken(accepted, meta=meta, saved_ns=saved_ns), known)
        self._known(found.path)

    async def _in_thread(self, function: Callable[..., Result], *arguments: object) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._threads, lambda: function(*arguments))


def _incomplete(lacks: str, code: Code = Code.CHECKPOINT_INCOMPLETE) -> Reason:
    return Reason(code, f"is incomplete: {lacks}") if lacks else NO_REASON


def _read(folder: Path) -> tuple[Tree, str]:
    """Return a folder's tree with the files that its links lead to, and the link that makes it incomplete, if any.

    A run's links are not followed: wandb links the checkpoints into it, which would be copied with each new log line.
    """
    tree, by_name = read_tree(folder), writer_of(folder.name, ())
    if by_name is not None and by_name.goes_on:
        return tree, ""
    tree = with_link_targets(folder, tree)
    if not tree.left_out:
        return tree, ""
    names = {path.partition("/")[0] for path in (*tree.left_out, *(entry.path for entry in tree.listing.entries))}
    return tree, broken_link(tree, is_checkpoint=writer_of(folder.name, names) is not None)


def _damaged_copy_of(tree: Tree, versions: Sequence[Record]) -> Digest | None:
    """The version of another node that an incomplete directory was a replica of.

    A replica has the modification time of its original. If that time is unchanged, no program has written to it: it was
    damaged, and holds nothing that the version lacks.
    """
    same_time = (each for each in versions if each.state is State.LIVE and modified_ns(each) == tree.mtime_ns)
    return next((each.digest for each in same_time), None)
