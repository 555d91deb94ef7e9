"""Chooses the snapshot to restore, and restores it or as much of it as survives.

A snapshot whose upload never finished is skipped for an older one. So is one that was stored and has since been
damaged, unless the caller chooses `salvage`. That snapshot is then restored in part, with an error. An unavailable
bucket says nothing about a snapshot, so the restore waits for it, and then fails.

A restore has four steps:

1. Plan: compare the snapshot's listing with the destination.
2. Stage: download the files that differ into `.spore-restore`.
3. Publish: move the local data that is in the way to `.spore-aside`, and rename the staged files into place.
4. Finish: register the destination with the agent, and delete the staging directory.

`options.py` explains the caller's choices. A *follower* is a caller with `choice.follows`, which restores repeatedly. A
*refresh* is a restore with `policy.records`, which may replace the unchanged files that earlier restores wrote.
"""

import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

from node.base.files.exclusions import IGNORE_FILE
from node.base.host.signals import masked
from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.base.ipc.runs import OUTSIDE
from node.base.render.text import counted, in_bytes, moment
from node.commands.restore.attempt_label import release
from node.commands.restore.damage import INCOMPLETE, drop_collisions, spare_local_data, stage_intact
from node.commands.restore.local import LocalData
from node.commands.restore.logs import disguised, update_logs
from node.commands.restore.misjudged_shards import before_failed_attempts, release_last_save
from node.commands.restore.options import (
    MOVE_ASIDE,
    NEWEST_WHOLE,
    ONLY_ADD,
    OUTSIDE_FOLDER,
    LocalPolicy,
    SnapshotChoice,
)
from node.commands.restore.plan import Plan, Planner, rename_unfinished
from node.commands.restore.progress import WAIT_SECONDS, RestoreProgress
from node.commands.restore.publication import (
    Aside,
    backdate,
    keep_save_order,
    private_folder,
    publish,
    remove_path,
    writable,
)
from node.commands.restore.refresh import Refresh
from node.commands.restore.retired import kept_snapshots
from node.commands.restore.selection import Selection, UnmatchedError
from node.commands.restore.shares import listing_of_shares
from node.commands.restore.source import LOCAL_CODES, READ_ERRORS, Source
from node.commands.restore.staging import FOLDER_MODES, UNFINISHED, Staging
from node.commands.restore.stored_content import stored_hashes
from node.commands.restore.withheld import notice
from node.commands.workflows.errors import usage_errors
from node.saves.checkpoints import Found, checkpoints_in
from protocol.errors import Code, code_of
from protocol.runs.lines import Line
from protocol.runs.restored_files import RestoredState
from protocol.streams.summary import short_name
from storage import presence
from storage.checkouts import GITIGNORE
from storage.portable.attributes import set_mode, set_mtime
from storage.portable.file_locks import lock_if_supported
from storage.portable.spellings import SAME_NAME
from storage.portable.walk import files_below, ignore_error, walk
from storage.snapshots.entries import ASIDE, PUBLISHING, RESTORING
from storage.snapshots.listing import Listing

ROUNDS_MAX = 3  # a live writer may prune the listed snapshots during the restore
OLDER_NAMED_MAX = 3
TREE, SELECTED = "tree", "selected"  # in `.spore-restore`: the staged files of a whole restore, and of a partial one
SAVES = "saves"  # beside those: the unfinished downloads of multi-host checkpoints

# The agent's description of one snapshot (`SnapshotRow`). Lists of rows are ordered best first. The less obvious keys:
# - "available": the snapshot can be assembled now.
# - "was_stored": its upload has finished, although it may have been damaged since.
# - "line": an id that the snapshots of one directory share with those of the directories restored from them.
# - "command": the `spore run` command that wrote it (see `Line`), or "" for a plain watch.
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
    missing: dict[str, str] = field(default_factory=dict)  # why each of these paths was not restored
    older: list[str] = field(default_factory=list)  # with `missing`: the older snapshots that have no known damage
    unreadable: dict[str, str] = field(default_factory=dict)  # why the snapshot's writer could not read these paths

    def require_whole(self, warn: Callable[[str], None]) -> None:
        """Name each missing path, and raise CommandError if there is one."""
        for path, why in sorted(self.missing.items()):
            warn(f"{path} was not restored: {why}")
        if self.missing:
            lacking = f"{counted(len(self.missing), 'path')} could not be restored"
            if {*self.missing.values()} == {SAME_NAME}:  # the snapshot is intact, but its names collide on this disk
                advice = "--only restores such a path to another directory"
            else:
                advice = advice_on_damage(self.older)
            message = f"{self.name} is incomplete: {lacking}; {advice}"
            raise CommandError(message, code=Code.UNAVAILABLE)
        if self.unreadable:
            message = f"{self.name} is incomplete, because the agent on {self.node} could not read all of its files"
            raise CommandError(f"{message}; only that machine has them", code=Code.UNREADABLE)


def advice_on_damage(older: list[str]) -> str:
    """Say how to get more of a damaged snapshot, and name some of the `older` ones."""
    advice = "start the nodes that hold it, `spore adopt` a backup, or name other disks with --store"
    if not older:
        return advice
    return f"{advice}; --snapshot restores an older one with no known damage: {', '.join(older[:OLDER_NAMED_MAX])}"


def restore(
    directory: Path,
    name: str,
    destination: Path,
    choice: SnapshotChoice = NEWEST_WHOLE,
    policy: LocalPolicy = MOVE_ASIDE,
    *,
    only: Selection | None = None,
    warn: Callable[[str], None] = lambda message: None,
    progress: RestoreProgress | None = None,
) -> Restored:
    """Make `destination` equal to a snapshot of `name`. `directory` is the data directory of the agent to ask.

    With `only`, other paths are neither downloaded nor changed, and a watch of `destination` does not continue the
    snapshot. `progress` says how long to wait for a bucket; by default, not at all.

    Raises CommandError: NOT_FOUND if there is no such snapshot, UNAVAILABLE if none can be assembled,
    BUCKET_UNAVAILABLE and DISK_FULL.
    """
    if OUTSIDE in name:  # a neighbouring job may have written these files
        policy = ONLY_ADD
        only = only or Selection(["*"])
    job = _Job(directory, short_name(name), choice, policy, only, warn, progress or RestoreProgress())
    rows = [choice.retired] if choice.retired else job.candidates()
    with restore_errors(name, destination), job.working_in(destination):
        for _ in range(ROUNDS_MAX):
            with suppress(_Pruned):
                restored = job.first_of(rows)
                if rows[0].get("command") and not policy.keep_newer:  # the user has asked for a run's files
                    has_other_files = policy.keep_extra or only is not None or bool(restored.missing)
                    release(Path(job.root), directory, job.name, has_other_files)
                return restored
            rows = job.candidates()
    raise CommandError(f"{name} changes faster than it can be restored; try again", code=Code.UNAVAILABLE)


@contextmanager
def restore_errors(name: str, destination: Path) -> Iterator[None]:
    """Turn the block's OSError into a CommandError."""
    try:
        yield
    except OSError as error:
        where = error.filename or destination
        message = f"{name} cannot be restored to {where}: {error.strerror}; fix that and run the command again"
        raise CommandError(message, code=code_of(error)) from error


def restore_outside(directory: Path, name: str, destination: Path, say: Callable[[str], None]) -> None:
    """Add one attempt's saves from outside the run's directories to the run's restored directory.

    Their directory gets an ignore file that matches everything, so that no attempt resumes from them or stores them
    again. Raises CommandError.
    """
    folder = destination / OUTSIDE_FOLDER
    if not any(row.get("was_stored") or row["available"] for row in kept_snapshots(directory, name)):
        say(f"warning: the upload of {name} has not finished")  # that attempt has exited with status 74
        return
    with usage_errors(writing=folder), writable(str(destination)), suppress(FileExistsError):
        folder.mkdir()
        (folder / IGNORE_FILE).write_text("*\n")
    progress = RestoreProgress(WAIT_SECONDS, say)
    restored = restore(directory, name, folder, SnapshotChoice(salvage=True), warn=say, progress=progress)
    say(f"{folder} has the saves from outside --dir, as on {restored.node} at {moment(restored.time)}")
    restored.require_whole(say)


def salvage_save(
    directory: Path,
    save: Row,
    destination: Path,
    only: Selection | None,
    aside: Aside,
    restored: Restored,
    progress: RestoreProgress,
) -> None:
    """Restore the intact files of a multi-host save, and add them to `restored`. Raises SporeError and OSError."""
    source = Source(directory, save["name"], save["shares"][0], salvages=True, progress=progress)
    listing = listing_of_shares(source, save["shares"], save["path"])
    if only is not None:
        only.narrow(listing, save["name"], must_match=False)
        if only.names_only_files_of(listing):
            source.missing.clear()
    root = os.path.realpath(destination)
    staged = f"{root}/{RESTORING}/{SELECTED}"
    with _locked_staging(root, destination):
        drop_collisions(f"{root}/{RESTORING}", source, listing)
        plan = Planner(root, listing, (), aside.is_current).plan()
        plan.touched.clear()  # the shares do not state the modes of the save's parents
        stage_intact(staged, source, listing, plan)
        if source.missing and only is None:
            Path(root, INCOMPLETE).touch()
        publish(root, staged, plan, aside)
    restored.missing |= source.missing
    restored.files += listing.files
    restored.bytes += listing.size


def stage_newest(directory: Path, name: str, destination: Path) -> None:
    """Download all of the newest available snapshot into staging, where a later `restore` with `keep_newer` finds it.

    Nothing else in `destination` changes. Raises SporeError and OSError.
    """
    job = _Job(directory, name, NEWEST_WHOLE, LocalPolicy(keep_newer=True), only=None, warn=lambda message: None)
    available = [row for row in job.candidates() if row["available"]]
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
        if not presence.may_exist(f"{root}/{PUBLISHING}"):
            for tree in (TREE, SELECTED, SAVES) if selections_too else (TREE,):
                shutil.rmtree(f"{root}/{RESTORING}/{tree}", ignore_errors=True)


def complete_among(rows: list[Row]) -> list[Row]:
    """Return the rows of the snapshots that a run may continue from; see `protocol.streams.order.complete_among`."""
    return [row for row in rows if not row["partial"]]


def matching(name: str, known: list[Row], at: float | None, node: str) -> list[Row]:
    """Return the snapshots that were taken by Unix time `at`, and on `node` if given. Raises CommandError if none."""
    rows = [row for row in known if (at is None or row["time"] <= at) and node in ("", row["node"])]
    if not rows:
        oldest = moment(min(row["time"] for row in known))
        message = f"no snapshot of {name} matches; the oldest is from {oldest}, and --list shows all"
        raise CommandError(message, code=Code.NOT_FOUND)
    return rows


def other_writers(rows: list[Row]) -> list[str]:
    """Return the nodes that watched another directory than the first row's, unless `--fresh` has replaced that one."""
    training = Line.parse(rows[0]["command"]).training
    others = [row for row in rows if row["line"] != rows[0]["line"] and row["available"]]
    return sorted({row["node"] for row in others if Line.parse(row["command"]).training >= training})


class _Pruned(Exception):
    """The snapshot was retired during the restore, so there is a newer one."""


@dataclass(slots=True)
class _Job:
    """One restore. It lists the `candidates`, locks the destination, and restores the first candidate that it can."""

    directory: Path
    name: str
    choice: SnapshotChoice
    policy: LocalPolicy
    only: Selection | None
    warn: Callable[[str], None]
    progress: RestoreProgress = field(default_factory=RestoreProgress)
    root: str = ""  # the destination's real path
    lock: BinaryIO = field(init=False)
    root_mode: ExitStack = field(default_factory=ExitStack)  # closing it makes a read-only root read-only again

    def _ask(self, request: str, **arguments: Any) -> Any:
        return ask(self.directory, request, name=self.name, **arguments)

    def _register(self, request: str, row: Row) -> None:
        """Tell the agent about the destination, so that `spore safe` checks it."""
        answer = self._ask(request, path=self.root, snapshot=row["snapshot"])
        if "warning" in answer:
            self.warn(answer["warning"])

    def candidates(self) -> list[Row]:
        """Return the snapshots to try, best first. They all descend from the same directory."""
        known = self._ask("snapshots")
        if snapshot := self.choice.snapshot:
            if rows := [row for row in known if row["snapshot"] == snapshot]:
                return rows
            message = f"{self.name} has no snapshot {snapshot[:40]!r}; --list --all shows all"
            raise CommandError(message, code=Code.NOT_FOUND)
        if self.policy.keep_newer:  # a run continues from the snapshot
            known = complete_among(known)
            if not known:
                raise CommandError(f"{self.name} has only partial snapshots", code=Code.UNAVAILABLE)
        rows = matching(self.name, known, self.choice.at, self.choice.node)
        if others := other_writers(rows):
            self.warn(
                f"{', '.join(others)} watched another directory as {self.name}; this restores the one of "
                f"{rows[0]['node']}, and --from NODE selects another"
            )
        rows = [row for row in rows if row["line"] == rows[0]["line"]]
        fullest = max(rows, key=lambda row: row["files"])
        has_lost_most_files = 4 * rows[0]["files"] < fullest["files"]
        if self.choice.at is None and not self.choice.follows and has_lost_most_files:
            self.warn(f"most files were deleted after {moment(fullest['time'])}; --at with that time restores them")
        if self.policy.keep_newer and rows[0]["available"]:
            first = before_failed_attempts(
                rows, partial(Source, self.directory, self.name, progress=self.progress), self.warn
            )
            return rows[first:]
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

    def _tries(self, rows: list[Row]) -> list[tuple[Row, bool]]:
        """Return the snapshots to try, and for each whether a part of it is acceptable."""
        tries = []
        for row in rows:
            was_stored = bool(row.get("was_stored", row["available"]))
            tries.append((row, self.choice.salvage and was_stored))
        if self.choice.follows and self.policy.records:
            # A follower does not fall back to a snapshot that is older than the one that it has already restored.
            restored_time = Refresh(self.root, self.policy.records).record.state.time
            tries[1:] = [(row, salvages) for row, salvages in tries[1:] if row["time"] >= restored_time]
        elif self.choice.salvage:
            tries.append((rows[0], True))  # some files of an unfinished upload are better than none
        return tries

    def first_of(self, rows: list[Row]) -> Restored:
        """Restore the first snapshot that can be assembled. With `salvage`, none that was stored whole is skipped.

        Raises _Pruned if a snapshot is retired meanwhile. If all fail, the CommandError explains the first failure.
        """
        failures: list[str] = []
        for row, salvages in self._tries(rows):
            earlier = rows[rows.index(row) + 1 :]
            why = "no reachable node has some of its parts"
            try:
                if row["available"] or salvages:
                    restored = self._restore_one(row, earlier, salvages)
                    restored.fell_back = row is not rows[0]
                    if restored.fell_back and not self.choice.follows:
                        self.warn(f"{failures[0]}; restored the one from {moment(row['time'])} instead")
                    return restored
            except UnmatchedError:  # `only` selects a path that this snapshot lacks
                if not failures:
                    raise
                if self.choice.salvage:
                    # No older snapshot has the selected path, so restore what survives of the newest one.
                    return self.first_of([rows[0] | {"was_stored": True}])
                break  # the newer snapshot may have that path, so report why it failed
            except READ_ERRORS as error:
                # Do not fall back if the cause is local, or if the bucket can deliver the snapshot later.
                if error.code in (*LOCAL_CODES, Code.BUCKET_ARCHIVED, Code.BUCKET_UNAVAILABLE):
                    raise CommandError(f"{self.name} cannot be restored: {error}", code=error.code) from error
                self._require_kept(row["snapshot"])
                why = str(error)
            failures.append(f"the snapshot of {self.name} from {moment(row['time'])} cannot be assembled: {why}")
            if salvages:  # a salvage never skips this snapshot for an older one
                break
        raise CommandError(f"{failures[0]}; {advice_on_damage(self._available(earlier))}", code=Code.UNAVAILABLE)

    def _restore_one(self, row: Row, earlier: list[Row], salvages: bool) -> Restored:
        """Restore one snapshot. With `salvages`, damaged files are listed in the result instead of raising an error."""
        source = Source(self.directory, self.name, row["snapshot"], salvages=salvages, progress=self.progress)
        if self.only is None:
            restored = self._restore_all(source, row, earlier)
        else:
            restored = self._restore_selection(source, row, self.only)
        restored.missing = source.missing
        restored.older = self._available(earlier) if source.missing else []
        return restored

    def _require_kept(self, snapshot: str) -> None:
        """Raise _Pruned if retention has retired a snapshot since it was listed."""
        if self.choice.retired is None and snapshot not in {each["snapshot"] for each in self._ask("snapshots")}:
            raise _Pruned

    def _available(self, rows: list[Row]) -> list[str]:
        """Return the ids of those snapshots that are available now. A failed read may have revealed damage."""
        available = {row["snapshot"] for row in kept_snapshots(self.directory, self.name) if row["available"]}
        return [row["snapshot"] for row in rows if row["snapshot"] in available]

    def _stage(self, top: str, source: Source, listing: Listing, plan: Plan) -> int:
        """Download a plan's files, and return the bytes read. Remove the missing ones from plan and listing."""
        fetched_bytes = update_logs(self.root, source, listing.index, plan) if self.policy.records else 0
        fetched_bytes += stage_intact(top, source, listing, plan)
        if source.missing:
            self._require_kept(source.snapshot)
            self._set_aside_unconfirmed(source, listing)
        return fetched_bytes

    def _set_aside_unconfirmed(self, source: Source, listing: Listing) -> None:
        """Restore the files that may be outdated into `.spore-aside`, and report their paths as missing.

        A file may be outdated if a later page of the listing is lost, because that page may have replaced the file.
        """
        unconfirmed = Listing()
        replaced = set(source.missing)
        for entry in listing.unconfirmed:
            is_replaced = entry.path in replaced or listing.get(entry.path) is not None
            if not is_replaced and (self.only is None or self.only.has(entry.path)):
                unconfirmed.put_with_parents(entry._replace(path=disguised(entry.path)))
                source.missing[entry.path] = "a lost page of the listing may have a later version"
        if unconfirmed.files:
            top = tempfile.mkdtemp(prefix="unconfirmed-", dir=private_folder(self.root, ASIDE))
            source = replace(source, missing={})
            staging = Staging(top, source, listing.index)
            staging.fill(list(unconfirmed.below()))
            staging.discard(source.missing)
            shutil.rmtree(f"{top}/{UNFINISHED}")
            self.warn(f"{top} has files that are intact, but may be older than the snapshot")

    def _restore_all(self, source: Source, row: Row, earlier: list[Row]) -> Restored:
        """Restore all paths of a snapshot in four passes: plan, stage, publish and finish."""
        work = f"{self.root}/{RESTORING}"
        listing, aside = self._begin(source, row)
        unfinished = rename_unfinished(listing)
        drop_collisions(work, source, listing)
        plan, checkpoints = self._plan_all(source, listing, aside, [row, *earlier])
        fetched_bytes = self._stage(f"{work}/{TREE}", source, listing, plan)
        Path(self.root, INCOMPLETE if source.missing else PUBLISHING).touch()
        self._publish(f"{work}/{TREE}", source, listing, plan, aside)
        if source.missing:  # a watch of this directory must not continue the snapshot
            row = row | {"files": listing.files, "bytes": listing.size}
        else:
            # Many scripts load the newest file, so the mtimes must have this order: the backdated local checkpoints,
            # the snapshot's checkpoints, and the later local ones.
            later = [each.path for each in checkpoints if each.path in plan.kept and each.path not in plan.backdated]
            before_ns = keep_save_order(self.root, listing.index.checkpoints, later)
            backdate(self.root, plan.backdated, before_ns, aside)
            self._finish(row, listing, plan)
            if self.policy.keep_newer:
                release_last_save(self.root, listing)
        return self._result(row, listing, unfinished, fetched_bytes, aside, plan)

    def _plan_all(self, source: Source, listing: Listing, aside: Aside, rows: list[Row]) -> tuple[Plan, list[Found]]:
        """Compare the destination with the first of `rows`. With `keep_newer`, also return its local checkpoints."""
        protected = self._protected_paths(source, listing)
        checkpoints = []
        local = None
        if self.policy.keep_newer:
            found_locally = checkpoints_in(Path(self.root), self.policy.globs)
            checkpoints = [each for each in found_locally if each.path not in protected]
            local = LocalData.of(self.root, source, listing, checkpoints, rows, self.policy.globs)
        plan = Planner(self.root, listing, protected, aside.is_current, local).plan()
        # `_extra` refuses to move files out of an unrelated directory. The planner only looks for a common name. The
        # directory is also related if an earlier restore wrote to it, the agent knows it, or a run saved to this path.
        # The last test is for `--to`, where no agent that knows the directory answers.
        plan.related |= not {*plan.extra}.isdisjoint(aside.earlier_paths)
        plan.related |= self.root in (*source.continuing_directories, *source.superseded_directories)
        plan.related |= any(each.get("command") and each["path"] == self.root for each in rows)
        torn = [found.path for found in checkpoints if found.path and not found.whole]
        plan.aside += [*self._extra(plan), *(path for path in torn if listing.get(path) is None)]
        return plan, checkpoints

    def _finish(self, row: Row, listing: Listing, plan: Plan) -> None:
        """Let a watch continue the snapshot, delete the staging directory, and restore the root's mode and time."""
        try:
            self._register("restored", row)
        except AgentResponseError as error:
            self.warn(f"a watch of {self.root} cannot continue {self.name}: {error}")
        self.lock.close()  # NFS cannot remove a directory that has an open file
        keeps_saves = bool(self.policy.leave) or self.policy.keep_newer  # those callers restore the saves next
        _clear(Path(self.root, RESTORING), keeps_saves)
        self.root_mode.close()
        if not plan.kept:
            set_mode(self.root, listing.index.mode & FOLDER_MODES)
            set_mtime(self.root, listing.index.mtime_ns)

    def _restore_selection(self, source: Source, row: Row, only: Selection) -> Restored:
        """Restore the selected paths. A watch of the destination treats them as ordinary edits."""
        staged = f"{self.root}/{RESTORING}/{SELECTED}"
        listing, aside = self._begin(source, row)
        unfinished = rename_unfinished(listing)
        whole_folders = only.narrow(listing, self.name, must_match=not self.choice.follows)
        if only.names_only_files_of(listing):
            source.missing.clear()  # a lost page of the listing has none of them
        drop_collisions(f"{self.root}/{RESTORING}", source, listing)
        plan = Planner(self.root, listing, self._protected_paths(source, listing), aside.is_current).plan()
        if not self.policy.keep_extra:
            plan.aside += [path for path in plan.extra if path.rpartition("/")[0] in whole_folders]
        if self.policy.only_adds:  # keep the local data that would have been moved aside
            plan.kept = plan.aside
            plan.touched = []
            spare_local_data(plan, plan.kept, listing.index.checkpoints)
            for path in plan.kept:
                self.warn(f"{self.root}/{path} exists, and stays; {self.name} has another, which a new PATH would get")
        fetched_bytes = self._stage(staged, source, listing, plan)
        self._publish(staged, source, listing, plan, aside)
        if not source.missing:
            shutil.rmtree(staged)
        with suppress(AgentResponseError):  # the agent cannot read the directory
            self._register("place", row)
        row = row | {"files": listing.files, "bytes": listing.size}
        if not only.has(row["checkpoint"]):
            row |= {"checkpoint": "", "step": None}
        selected_unfinished = list(filter(listing.get, unfinished))
        return self._result(row, listing, selected_unfinished, fetched_bytes, aside, plan)

    def _listing(self, source: Source, row: Row, written: Collection[str] = ()) -> Listing:
        """Read a snapshot's listing, and name the paths that its writer could not read.

        With `only`, the listing may lack all but the selected paths and those that earlier restores have `written`.
        """
        listing = source.listing(self.only.subset(written) if self.only else None)
        if source.withheld:
            self.warn(notice(source.withheld))
        for path, why in listing.index.unreadable.items():
            self.warn(f"{path or 'the directory'} is missing or outdated in the snapshot: on {row['node']}, it {why}")
        return listing

    def _begin(self, source: Source, row: Row) -> tuple[Listing, Aside]:
        """Return a snapshot's listing, and the handler of local data for its restore."""
        if self.policy.records is None:
            return self._listing(source, row), Aside(self.root)
        refresh = Refresh(self.root, self.policy.records)
        listing = self._listing(source, row, refresh.record.written)
        available = [self._state(each) for each in kept_snapshots(self.directory, self.name) if each["available"]]
        # A file from an earlier restore counts as the user's if spore no longer stores its content anywhere.
        snapshot_hashes = (entry.text for entry in listing.below() if row["available"])
        other_hashes = stored_hashes(self.directory, self.name, refresh.record.state.time)
        refresh.keep_last_copies(listing, chain(snapshot_hashes, other_hashes))
        refresh.begin(self._state(row), available)
        if refresh.has_last_copies:
            self._check_aside_space()
        return listing, refresh

    def _check_aside_space(self) -> None:
        """Warn if `.spore-aside` is larger than the free space. Raise for a follower, which would fill the disk."""
        top = f"{self.root}/{ASIDE}"
        size_bytes = 0
        for _, entry in walk(top, ignore_error):
            with suppress(OSError):
                size_bytes += entry.stat(follow_symlinks=False).st_size
        disk = shutil.disk_usage(self.root)
        if not disk.total or size_bytes <= disk.free:  # some FUSE mounts report no size
            return
        message = (
            f"{top} takes {in_bytes(size_bytes)}, and its disk has {in_bytes(disk.free)} free; move or delete the "
            "copies there, which spore may no longer store"
        )
        if self.choice.follows:
            raise CommandError(message, code=Code.DISK_FULL)
        self.warn(message)

    def _state(self, row: Row) -> RestoredState:
        return RestoredState(self.name, row["line"], row["time"], row["checkpoint"], row["files"])

    def _publish(self, staged: str, source: Source, listing: Listing, plan: Plan, aside: Aside) -> None:
        """Change the destination. A refresh also records the result, and defers Ctrl-C and SIGTERM until it has."""
        if not isinstance(aside, Refresh):
            publish(self.root, staged, plan, aside)
            return
        with masked((signal.SIGINT, signal.SIGTERM)):
            if source.missing:
                aside.record.written -= {*plan.aside}  # they may belong to the last whole state
            elif self.choice.follows and self.only and not self.policy.keep_extra:
                for path in plan.extra:
                    aside.delete_written(path, self.only.has)
            publish(self.root, staged, plan, aside)
            aside.record.saves -= listing.folders.keys()
            aside.note(listing.below(), [entry.path for entry in plan.staged])

    def _protected_paths(self, source: Source, listing: Listing) -> set[str]:
        """Return the local paths that the restore must not touch."""
        agent_paths = {os.path.relpath(os.path.realpath(each), self.root) for each in source.agent_directories}
        return agent_paths | {path for path in (*self.policy.leave, OUTSIDE_FOLDER) if listing.get(path) is None}

    def _result(
        self, row: Row, listing: Listing, unfinished: list[str], fetched_bytes: int, aside: Aside, plan: Plan
    ) -> Restored:
        """Warn of what may be incomplete, and describe the restore."""
        for path in unfinished:
            self.warn(f"{path} is a checkpoint that was never finished")
        # A resuming run gets no warning about open files, because its own command left them in that state.
        open_files = () if self.policy.keep_newer else listing.index.open_files
        for path in sorted(filter(listing.get, open_files)):
            self.warn(f"{path} was copied while it was open for writing, so it may be incomplete")
        if row["partial"]:
            self.warn("the directory was still being read when this snapshot was taken, so it lacks some changes")
        unreadable = {
            path: why
            for path, why in listing.index.unreadable.items()
            if self.only is None or self.only.may_match_in(path) or path in listing.folders
        }
        fields = {key: row[key] for key in ("snapshot", "time", "node", "files", "bytes", "checkpoint", "step")}
        return Restored(
            self.name,
            **fields,
            fetched_bytes=fetched_bytes,
            set_aside=aside.paths,
            aside=aside.directory,
            kept=plan.kept,
            unreadable=unreadable,
        )

    def _extra(self, plan: Plan) -> list[str]:
        """Return the local paths to move aside because the snapshot lacks them."""
        if self.policy.keep_extra or not plan.extra:
            return []
        if not plan.related and not self.policy.keep_newer:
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
    set_mode(work, 0o711)  # an agent of another user looks for the file that stops its watch
    with open(f"{work}/lock", "ab") as lock:
        if not lock_if_supported(lock):
            message = (
                f"another restore is writing to {destination}; wait for it, or delete {work}/lock if its host is dead"
            )
            raise CommandError(message, code=Code.CONFLICT)
        try:
            yield lock
        finally:
            lock.close()
            if (
                os.path.isdir(work)
                and not presence.may_exist(f"{root}/{PUBLISHING}")
                and not presence.may_exist(f"{root}/{INCOMPLETE}")
                and not any(_has_files(f"{work}/{tree}") for tree in (TREE, SELECTED, SAVES))
            ):
                shutil.rmtree(work, ignore_errors=True)


def _clear(work: Path, keeps_saves: bool) -> None:
    """Delete the staging directory. With `keeps_saves`, keep the unfinished downloads of multi-host checkpoints."""
    if not (keeps_saves and _has_files(f"{work}/{SAVES}")):
        shutil.rmtree(work)
        return
    for path in set(work.iterdir()) - {work / SAVES, work / GITIGNORE}:
        remove_path(str(path))


def _has_files(folder: str) -> bool:
    return any(files_below(folder, ignore_error))
