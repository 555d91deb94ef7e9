"""Chooses the snapshot to restore, and falls back to an older one if it cannot be assembled."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.render.text import moment
from node.restore.local import LocalData
from node.restore.plan import Plan, Planner, rename_unfinished
from node.restore.provenance import release
from node.restore.publication import Aside, backdate, private_folder, publish, writable
from node.restore.selection import Selection, UnmatchedError
from node.restore.source import Source
from node.restore.staging import FOLDER_MODES, Staging
from node.watch.checkpoints import checkpoints_in
from protocol.errors import Code, code_of
from storage.portable.walk import files_below, ignore_error
from storage.snapshots.entries import PUBLISHING, RESTORING, InvalidSnapshotError
from storage.snapshots.listing import Listing

ROUNDS_MAX = 3  # a live writer may prune the listed snapshots during the restore
# Errors of this machine or of the request. An older snapshot would be a wrong answer to them.
LOCAL_CODES = (
    *(Code.PERMISSION_DENIED, Code.DISK_FULL, Code.IO_ERROR, Code.STORE_UNAVAILABLE, Code.FORMAT_TOO_NEW),
    *(Code.INTERNAL_ERROR, Code.AGENT_BUSY, Code.AGENT_STOPPING, Code.UNSUPPORTED_REQUEST),
)
TREE, SELECTED = "tree", "selected"  # in `.spore-restore`: the staged files of a whole restore, and of a partial one
SAVES = "saves"  # beside those: the unfinished downloads of multi-host checkpoints

Row = dict[str, Any]


@dataclass(slots=True)
class Restored:
    """The result of a restore. Paths are relative to the destination, except `aside`."""

    name: str
    snapshot: str
    time: float
    node: str
    files: int
    bytes: int
    checkpoint: str
    step: int | None
    fetched_bytes: int = 0
    fell_back: bool = False
    set_aside: list[str] = field(default_factory=list)
    aside: str = ""  # the directory that they were moved to
    kept: list[str] = field(default_factory=list)  # local data that stays although it differs from the snapshot


def restore(
    directory: Path,
    name: str,
    destination: Path,
    *,
    at: float | None = None,
    node: str = "",
    snapshot: str = "",
    keep_newer: bool = False,
    keep_extra: bool = False,
    leave: Collection[str] = (),
    only: Selection | None = None,
    warn: Callable[[str], None] = lambda message: None,
) -> Restored:
    """Make `destination` equal to the newest snapshot that was taken by Unix time `at`, and on `node` if given.

    With the id of a `snapshot`, no other is tried.

    Local data that differs is moved to `.spore-aside`. With `keep_extra`, paths that the snapshot lacks stay. With
    `keep_newer`, `protocol.streams.local_files` decides what stays, and torn checkpoints are moved aside. The
    checkpoints in `leave` stay as they are unless the snapshot has them.

    With `only`, other paths are neither downloaded nor changed, and a watch of `destination` does not continue the
    snapshot.

    Raises CommandError: NOT_FOUND if there is no such snapshot, UNAVAILABLE if none can be assembled, and DISK_FULL.
    """
    job = _Job(directory, name.removeprefix("watch/").rstrip("/"), keep_newer, keep_extra, leave, only, warn)
    rows = job.candidates(at, node, snapshot)
    try:
        with job.working_in(destination):
            for _ in range(ROUNDS_MAX):
                with suppress(_Pruned):
                    restored = job.first_of(rows)
                    if rows[0].get("command") and not keep_newer:  # the user has asked for a run's files
                        release(Path(job.root), directory, job.name, has_other_files=keep_extra or only is not None)
                    return restored
                rows = job.candidates(at, node, snapshot)
    except OSError as error:
        where = error.filename or destination
        message = f"{name} cannot be restored to {where}: {error.strerror}; fix that and run the command again"
        raise CommandError(message, code=code_of(error)) from error
    raise CommandError(f"{name} changes faster than it can be restored; try again", code=Code.UNAVAILABLE)


def stage_newest(directory: Path, name: str, destination: Path) -> None:
    """Download all of the newest available snapshot into staging, where a later `restore` with `keep_newer` finds it.

    Nothing else in `destination` changes. Raises SporeError and OSError.
    """
    job = _Job(directory, name, keep_newer=True, keep_extra=False, leave=(), only=None, warn=lambda message: None)
    available = [row for row in job.candidates(None, "", "") if row["available"]]
    if not available:
        return
    with job.working_in(destination):
        source = Source(directory, name, available[0]["snapshot"])
        listing = source.listing()
        rename_unfinished(listing)
        Staging(f"{job.root}/{RESTORING}/{TREE}", source, listing.index).fill(list(listing.below()))


def discard_staged(destination: Path, selections_too: bool = False) -> None:
    """Delete the files that were staged for a restore which will not happen. A failure only leaves them in place.

    They stay if another restore is running, or if one has published only a part of them. `selections_too` includes
    the files of `--only`, of inputs and of multi-host saves.
    """
    if not os.path.isdir(f"{destination}/{RESTORING}"):
        return
    root = os.path.realpath(destination)
    with suppress(OSError, CommandError), _locked_staging(root, destination):
        if not os.path.exists(f"{root}/{PUBLISHING}"):
            for tree in (TREE, SELECTED, SAVES) if selections_too else (TREE,):
                shutil.rmtree(f"{root}/{RESTORING}/{tree}", ignore_errors=True)


def matching(name: str, known: list[Row], at: float | None, node: str) -> list[Row]:
    """Return the snapshots that were taken by Unix time `at`, and on `node` if given. Raises CommandError if none."""
    rows = [row for row in known if (at is None or row["time"] <= at) and node in ("", row["node"])]
    if not rows:
        oldest = moment(min(row["time"] for row in known))
        message = f"no snapshot of {name} matches; the oldest is from {oldest}, and --list shows all"
        raise CommandError(message, code=Code.NOT_FOUND)
    return rows


class _Pruned(Exception):
    """The snapshot was retired during the restore, so there is a newer one."""


@dataclass(slots=True)
class _Job:
    directory: Path
    name: str
    keep_newer: bool
    keep_extra: bool
    leave: Collection[str]
    only: Selection | None
    warn: Callable[[str], None]
    root: str = ""
    lock: BinaryIO = field(init=False)
    root_mode: ExitStack = field(default_factory=ExitStack)  # closing it makes a read-only root read-only again

    def _ask(self, request: str, **arguments: Any) -> Any:
        with Client(self.directory) as client:
            return client.ask(request, name=self.name, **arguments)

    def candidates(self, at: float | None, node: str, snapshot: str) -> list[Row]:
        """Return the snapshots to try, best first. They all descend from the same directory."""
        known = self._ask("snapshots")
        if snapshot:
            if rows := [row for row in known if row["snapshot"] == snapshot]:
                return rows
            message = f"{self.name} has no snapshot {snapshot[:40]!r}; --list shows all"
            raise CommandError(message, code=Code.NOT_FOUND)
        rows = matching(self.name, known, at, node)
        if others := sorted({row["node"] for row in rows if row["line"] != rows[0]["line"] and row["available"]}):
            self.warn(
                f"{', '.join(others)} watched another directory as {self.name}; this restores the one of "
                f"{rows[0]['node']}, and --from NODE selects another"
            )
        rows = [row for row in rows if row["line"] == rows[0]["line"]]
        fullest = max(rows, key=lambda row: row["files"])
        if at is None and 4 * rows[0]["files"] < fullest["files"]:
            self.warn(f"most files were deleted after {moment(fullest['time'])}; --at with that time restores them")
        return rows

    @contextmanager
    def working_in(self, destination: Path) -> Iterator[None]:
        """Create and lock the staging directory. It stays after a failure if a later attempt can use it."""
        self.root = os.path.realpath(destination)
        os.makedirs(self.root, exist_ok=True)
        with self.root_mode:
            self.root_mode.enter_context(writable(self.root))  # an earlier restore may have made it read-only
            with _locked_staging(self.root, destination) as self.lock:
                yield

    def first_of(self, rows: list[Row]) -> Restored:
        """Restore the first snapshot that can be assembled."""
        troubles: list[str] = []
        for row in rows:
            try:
                if row["available"]:
                    restored = self._restore(row, rows[rows.index(row) + 1 :])
                    restored.fell_back = bool(troubles)
                    if troubles:
                        self.warn(f"{troubles[0]}; restored the one from {moment(row['time'])} instead")
                    return restored
                why = "no reachable node has some of its parts"
            except UnmatchedError:
                if not troubles:
                    raise
                break  # the newer snapshot may have that path, so its trouble is the cause
            except (AgentResponseError, InvalidSnapshotError) as error:
                if error.code in LOCAL_CODES:
                    raise CommandError(f"{self.name} cannot be restored: {error}", code=error.code) from error
                if row["snapshot"] not in {each["snapshot"] for each in self._ask("snapshots")}:
                    raise _Pruned from error
                why = str(error)
            troubles.append(f"the snapshot of {self.name} from {moment(row['time'])} cannot be assembled: {why}")
        message = f"{troubles[0]}, and no older one can; start the nodes that hold it, or `spore adopt` a backup"
        raise CommandError(message, code=Code.UNAVAILABLE)

    def _restore(self, row: Row, earlier: list[Row]) -> Restored:
        if self.only is not None:
            return self._restore_selection(row, self.only)
        source, work = Source(self.directory, self.name, row["snapshot"]), f"{self.root}/{RESTORING}"
        listing, aside = source.listing(), Aside(self.root)
        unfinished = rename_unfinished(listing)
        own = self._own(source, listing)
        checkpoints = (
            [each for each in checkpoints_in(Path(self.root)) if each.path not in own] if self.keep_newer else []
        )
        local = LocalData.of(self.root, source, listing, checkpoints, [row, *earlier]) if self.keep_newer else None
        plan = Planner(self.root, listing, own, local).plan()
        plan.related |= self.root in (*source.continuing_directories, *source.superseded_directories)
        # With --to, a temporary node answers, which knows no directory.
        plan.related |= any(each.get("command") and each["path"] == self.root for each in (row, *earlier))
        torn = [found.path for found in checkpoints if found.path and not found.whole]
        plan.aside += [*self._extra(plan), *(path for path in torn if listing.get(path) is None)]
        fetched_bytes = Staging(f"{work}/{TREE}", source, listing.index).fill(plan.staged)
        Path(self.root, PUBLISHING).touch()
        publish(self.root, f"{work}/{TREE}", plan, aside)
        backdate(self.root, plan.backdated, min(listing.index.checkpoints.values(), default=0), aside)
        try:
            self._ask("restored", path=self.root, snapshot=row["snapshot"])
        except AgentResponseError as error:
            self.warn(f"a watch of {self.root} cannot continue {self.name}: {error}")
        self.lock.close()  # NFS cannot remove a directory that has an open file
        _clear(Path(work), keeps_saves=bool(self.leave) or self.keep_newer)  # those callers restore the saves next
        self.root_mode.close()
        if not plan.kept:
            with suppress(PermissionError):
                os.chmod(self.root, listing.index.mode & FOLDER_MODES)
                os.utime(self.root, ns=(listing.index.mtime_ns,) * 2)
        return self._result(row, listing, unfinished, fetched_bytes, aside, plan)

    def _restore_selection(self, row: Row, only: Selection) -> Restored:
        """Restore some paths. To a watch of the destination, that is an edit like any other."""
        source, staged = Source(self.directory, self.name, row["snapshot"]), f"{self.root}/{RESTORING}/{SELECTED}"
        listing, aside = source.listing(), Aside(self.root)
        unfinished = rename_unfinished(listing)
        whole_folders = only.narrow(listing, self.name)
        plan = Planner(self.root, listing, self._own(source, listing)).plan()
        if not self.keep_extra:
            plan.aside += [path for path in plan.extra if path.rpartition("/")[0] in whole_folders]
        fetched_bytes = Staging(staged, source, listing.index).fill(plan.staged)
        publish(self.root, staged, plan, aside)
        shutil.rmtree(staged)
        row = row | {"files": listing.files, "bytes": listing.size}
        if not only.has(row["checkpoint"]):
            row |= {"checkpoint": "", "step": None}
        return self._result(row, listing, list(filter(listing.get, unfinished)), fetched_bytes, aside, plan)

    def _own(self, source: Source, listing: Listing) -> set[str]:
        """Return the local paths that the restore must not touch."""
        own = {os.path.relpath(os.path.realpath(each), self.root) for each in source.agent_directories}
        return own | {path for path in self.leave if listing.get(path) is None}

    def _result(
        self, row: Row, listing: Listing, unfinished: list[str], fetched_bytes: int, aside: Aside, plan: Plan
    ) -> Restored:
        """Warn of what may be incomplete, and describe the restore."""
        for path in unfinished:
            self.warn(f"{path} is a checkpoint that was never finished")
        open_files = () if self.keep_newer else listing.index.open_files  # a run's command left them so itself
        for path in sorted(filter(listing.get, open_files)):
            self.warn(f"{path} was copied while it was open for writing, so it may be incomplete")
        if row["partial"]:
            self.warn("the directory was still being read when this snapshot was taken, so it lacks some changes")
        facts = {key: row[key] for key in ("snapshot", "time", "node", "files", "bytes", "checkpoint", "step")}
        return Restored(
            self.name,
            **facts,
            fetched_bytes=fetched_bytes,
            set_aside=aside.paths,
            aside=aside.directory,
            kept=plan.kept,
        )

    def _extra(self, plan: Plan) -> list[str]:
        """Return the local paths to move aside because the snapshot lacks them."""
        if self.keep_extra or not plan.extra:
            return []
        if not plan.related and not self.keep_newer:
            message = (
                f"{self.root} has other files, and nothing in common with {self.name}; restore to a new directory, "
                "or pass --keep-extra"
            )
            raise CommandError(message, EXIT_USAGE, code=Code.CONFLICT)
        return plan.extra


@contextmanager
def _locked_staging(root: str, destination: Path) -> Iterator[BinaryIO]:
    """Lock `.spore-restore`, and yield the lock's file. Afterwards, delete the directory if it has nothing to reuse."""
    work = private_folder(root, RESTORING)
    with suppress(PermissionError):
        os.chmod(work, 0o711)  # noqa: S103 - an agent of another user looks for the file that stops its watch
    with open(f"{work}/lock", "ab") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            message = f"another restore is writing to {destination}; wait for it"
            raise CommandError(message, code=Code.CONFLICT) from None
        except OSError:
            pass  # the file system has no locks
        try:
            yield lock
        finally:
            lock.close()
            if (
                os.path.isdir(work)
                and not os.path.exists(f"{root}/{PUBLISHING}")
                and not any(_has_files(f"{work}/{tree}") for tree in (TREE, SELECTED, SAVES))
            ):
                shutil.rmtree(work, ignore_errors=True)


def _clear(work: Path, keeps_saves: bool) -> None:
    if not (keeps_saves and _has_files(f"{work}/{SAVES}")):
        shutil.rmtree(work)
        return
    for path in set(work.iterdir()) - {work / SAVES}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def _has_files(folder: str) -> bool:
    return any(files_below(folder, ignore_error))
