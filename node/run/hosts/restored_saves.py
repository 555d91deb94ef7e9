"""Lists and restores the multi-host saves of a run for `spore restore`. No snapshot of the run has their files."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from node.base.ipc.errors import AgentResponseError, CommandError
from node.commands.restore.options import LocalPolicy, SnapshotChoice
from node.commands.restore.progress import WAIT_SECONDS, RestoreProgress
from node.commands.restore.publication import Aside, move
from node.commands.restore.refresh import Refresh
from node.commands.restore.retired import kept_snapshots, retired_listing, retired_snapshots
from node.commands.restore.selection import Selection
from node.commands.restore.source import LOCAL_CODES, READ_ERRORS
from node.commands.restore.workflow import Restored, restore, salvage_save
from node.commands.workflows.errors import usage_errors
from node.run.hosts.save_steps import newest_step
from node.run.hosts.saves import Recipient, Saves
from protocol import shell
from protocol.errors import Code
from protocol.runs.restored_files import may_delete_saves
from protocol.steps import step_of
from protocol.streams.summary import short_name
from storage.portable.shares import Row
from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.entries import ASIDE

REACH_SECONDS = 3.0  # `spore runs NAME` waits this long for a node that hangs
NAMED_MAX = 5  # paths in one message
# The fields that mean the same in the row of a save and in that of a snapshot.
_COMMON_FIELDS = (
    *("snapshot", "time", "files", "copies", "durable", "available"),
    *("hosts", "rule", "kept", "kept_until", "hold"),
)


class RunSaves:
    """The saves of one run, which may have none. Methods raise CommandError."""

    def __init__(self, directory: Path, name: str, records: Path | None = None) -> None:
        """`records` is the user's data directory, if `directory` is a temporary one."""
        self._directory = directory
        self._records = records or directory
        self._name = short_name(name)
        self._progress = RestoreProgress()
        is_run = "/" not in self._name  # and not one host or one further directory of a run
        self._known = Saves(directory, self._name, Path()).rows() if is_run else []
        # A save that was damaged after its upload is restored in part, and not skipped.
        self._rows = [row | {"available": row["available"] or row["was_stored"]} for row in self._known]

    def listed(self) -> list[Row]:
        """Return the whole saves with the fields of a snapshot's row."""
        return [_as_snapshot(row) for row in self._known if row["whole"] and "snapshot" in row]

    def _kept(self) -> list[Row]:
        return kept_snapshots(self._directory, self._name)

    def reach(self) -> Row:
        """Say how far back the run can go, as `RunReach`."""
        listing = retired_listing(self._directory, self._name, REACH_SECONDS)
        retired = listing.pop("snapshots")
        return listing | {"oldest_kept": _oldest([*self._kept(), *self.listed()]), "oldest_retired": _oldest(retired)}

    def with_id(self, save_id: str) -> list[Row]:
        """Return the save with this id and the others of its step, or [] if no save has the id.

        Raises CommandError if that step cannot be restored, because the user does not want another one instead.
        """
        meant = next((row for row in self._rows if row.get("snapshot") == save_id), None)
        if meant is None:
            return []
        preferred = meant | {"rolled_back": True}  # so that it wins even if it is a best one, or its step is torn
        others = [row for row in self._rows if row is not meant]
        saves = newest_step([preferred, *others])
        if not saves or saves[0]["id"] != meant["id"]:
            message = f"no reachable node has all parts of {meant['name']}; start the nodes that hold it"
            raise CommandError(message, code=Code.UNAVAILABLE)
        return saves

    def current(self) -> list[Row]:
        """Return the saves from which the next attempt would resume, or [] if a snapshot has a newer checkpoint."""
        saves = newest_step([row for row in self._rows if not row["abandoned"]])
        if saves and saves[0].get("replaced"):
            return []
        return saves

    def restore(
        self,
        folder: Path,
        at: float | None,
        node: str,
        snapshot: str,
        keep_extra: bool,
        warn: Callable[[str], None],
        only: Selection | None = None,
        follows: bool = False,
    ) -> Restored:
        """Restore a snapshot. The current one comes with the current save, or with the save whose id is `snapshot`.

        No snapshot has the files of a multi-host save, so `spore restore` would otherwise deliver the run without its
        checkpoint.
        """
        self._progress = RestoreProgress(0.0 if follows else WAIT_SECONDS, warn)  # a follower tries again by itself
        is_current = at is None and not (node or snapshot)
        step = self.current() if is_current else self.with_id(snapshot)
        choice = SnapshotChoice(salvage=True, follows=follows)
        policy = LocalPolicy(keep_extra=keep_extra, records=self._records)
        if snapshot and not step and snapshot not in (row["snapshot"] for row in self._kept()):
            retired = {row["snapshot"]: row for row in retired_snapshots(self._directory, self._name, warn)}
            if ids := retired.get(snapshot, {}).get("with_saves"):
                return self._restore_retired(folder, [retired[each] for each in ids], only, warn)
            choice = replace(choice, retired=retired.get(snapshot))
        self._disown_lost_saves(folder, step)
        if not step:  # a save always comes with the current snapshot
            choice = replace(choice, at=at, node=node, snapshot=snapshot)
        if only is not None:
            others = [] if snapshot else self._selectable_saves(at, node)
            return self._restore_selection(folder, step, others, only, choice, policy, warn)
        if not step:
            if self._rows and not follows and not (is_current and self._rows[0].get("replaced")):
                listing = shell.command("spore", "restore", self._name, "--list")
                warn(f"none of the checkpoints that several hosts wrote is restored; see `{listing}`")
            return restore(self._directory, self._name, folder, choice, policy, warn=warn, progress=self._progress)
        newest = next(row for row in self._rows if row["whole"])
        if is_current and not newest["available"]:
            warn(f"{newest['path']} is skipped, because some of it is on no reachable node")
        return self._restore_with_step(folder, step, choice, policy, warn)

    def _refresh(self, folder: Path) -> Refresh:
        return Refresh(os.path.realpath(folder), self._records)

    def _disown_lost_saves(self, folder: Path, step: list[Row]) -> None:
        """Make the restored files count as the user's if they may have the last copy of a save."""
        lost = {row["path"] for row in self._known if row["whole"] and not row["available"]}
        available = {row["path"] for row in self._known if row["whole"]} - lost
        refresh = self._refresh(folder)
        if not may_delete_saves(refresh.record.saves, {save["path"] for save in step}, lost, available):
            refresh.record.written.clear()
            refresh.note((), ())

    def _restore_retired(
        self, folder: Path, step: list[Row], only: Selection | None, warn: Callable[[str], None]
    ) -> Restored:
        """Restore only the retired saves of one step, because the run may have no snapshot left."""
        facts = {key: step[0][key] for key in ("snapshot", "time", "node", "checkpoint", "step")}
        restored = Restored(self._name, files=0, bytes=0, **facts)
        aside = Aside(str(folder.resolve()))
        with usage_errors(writing=folder):
            folder.mkdir(parents=True, exist_ok=True)
            for row in step:
                save = row | {"name": f"{self._name}/{row['checkpoint']}", "path": row["checkpoint"]}
                salvage_save(self._directory, save, folder, only, aside, restored, self._progress)
        _warn_of_set_aside(folder, aside, warn)
        return restored

    def _restore_with_step(
        self, folder: Path, step: list[Row], choice: SnapshotChoice, policy: LocalPolicy, warn: Callable[[str], None]
    ) -> Restored:
        """Restore the current snapshot, and then all ranks' files of one step's saves. The result counts both.

        The snapshot has the run's other files, such as its logs. Its restore leaves the saves' paths alone, so that
        local files that equal the saves' need no download. The saves of an earlier restore stay until these are whole.
        """
        leave = self._refresh(folder).record.saves | {save["path"] for save in step}
        restored = restore(
            self._directory,
            self._name,
            folder,
            choice,
            replace(policy, leave=leave),
            warn=warn,
            progress=self._progress,
        )
        saves = Saves(self._directory, self._name, folder.resolve(), self._progress)
        aside = self._refresh(folder)
        earlier = aside.record.saves
        aside.record.saves = set()
        with self._salvaging(step, folder, None, aside, restored):
            saves.restore_step(step, Recipient(may_take_host_files=True), aside)
            if not policy.keep_extra:
                aside.move(earlier - aside.record.saves)
            restored.files += sum(save["files"] for save in step)
            restored.bytes += sum(save["size"] for save in step)
        restored.checkpoint = step[0]["path"]
        restored.step = step_of(restored.checkpoint)
        _warn_of_set_aside(folder, aside, warn)
        return restored

    @contextmanager
    def _salvaging(
        self, saves: list[Row], folder: Path, only: Selection | None, aside: Aside, restored: Restored
    ) -> Iterator[None]:
        """If the block cannot read some saves, restore their intact files, and add the others to `restored`."""
        with usage_errors(writing=folder):
            try:
                yield
            except READ_ERRORS as error:
                if error.code in (*LOCAL_CODES, Code.BUCKET_UNAVAILABLE):
                    raise
                for save in saves:
                    salvage_save(self._directory, save, folder, only, aside, restored, self._progress)
                if not restored.missing:
                    if only is None:
                        raise  # the damage is elsewhere, such as in the best model that these saves name
                    return
                _put_back(folder, restored)
                earlier = (row for row in self.listed() if row["available"] and row["time"] < saves[0]["time"])
                restored.older = [row["snapshot"] for row in earlier]

    def _selectable_saves(self, at: float | None, node: str) -> list[Row]:
        """Return the whole saves that `--only` may name, newest first, within the limits of `--at` and `--from`.

        The list lets `spore restore --only` fetch an older checkpoint, whose files are in no snapshot. Without `--at`,
        saves that a rollback has abandoned or that a snapshot has replaced are left out.
        """
        whole = [row for row in self._rows if row["whole"]]
        from_node = [row for row in whole if not node or node in row["nodes"]]
        if at is not None:
            return [row for row in from_node if row["time"] <= at]
        return [row for row in from_node if not (row.get("replaced") or row["abandoned"])]

    def _restore_selection(
        self,
        folder: Path,
        step: list[Row],
        others: list[Row],
        only: Selection,
        choice: SnapshotChoice,
        policy: LocalPolicy,
        warn: Callable[[str], None],
    ) -> Restored:
        """Restore what `only` selects: of a snapshot, of the saves in `step`, and of `others` that it names.

        The user's paths may be in the snapshot or in a multi-host save, which is stored apart from it, so both are
        searched.
        """
        saves = Saves(self._directory, self._name, folder.resolve(), self._progress)
        named = [row for row in others if row["available"] and only.has(row["path"])]
        by_path: dict[str, Row] = {}
        for save in (*step, *named):
            by_path.setdefault(save["path"], save)
        selected = [save for save in by_path.values() if _is_selected(saves, save, only)]
        policy = replace(policy, leave=list(by_path))
        restored = restore(
            self._directory, self._name, folder, choice, policy, only=only, warn=warn, progress=self._progress
        )
        aside = self._refresh(folder)
        for save in selected:
            with self._salvaging([save], folder, only, aside, restored):
                files = saves.selected_files(save, only)
                saves.restore_files(save, files, aside)
                restored.files += len(files)
                restored.bytes += sum(file["size"] for file in files)
        _warn_of_set_aside(folder, aside, warn)
        return restored


def _oldest(rows: list[Row]) -> Row | None:
    """Return the oldest available snapshot, preferring those with a checkpoint."""
    available = (row for row in rows if row["available"])
    return min(available, key=lambda row: (not row["checkpoint"], row["time"]), default=None)


def _put_back(folder: Path, restored: Restored) -> None:
    """Return the local paths that were set aside and that nothing has replaced. One may be the last intact save."""
    unreplaced = [path for path in restored.set_aside if not os.path.lexists(folder / path)]
    for path in unreplaced:
        if not path.endswith(SIDECARS):  # a stale WAL would corrupt the restored database
            move(f"{restored.aside}/{path}", f"{folder}/{path}")
            restored.set_aside.remove(path)


def _is_selected(saves: Saves, save: Row, only: Selection) -> bool:
    """Whether `only` selects a file of a save. If its files cannot be listed, whether it may."""
    try:
        return bool(saves.selected_files(save, only))
    except AgentResponseError:
        return only.may_match_in(save["path"])


def _warn_of_set_aside(folder: Path, aside: Aside, warn: Callable[[str], None]) -> None:
    """Name the first few local paths that were moved out of a save's way, if any were."""
    if aside.paths:
        warn(f"moved to {folder / ASIDE}: {', '.join(aside.paths[:NAMED_MAX])}")


def _as_snapshot(save: Row) -> Row:
    """Describe a save with the fields of a snapshot, so that `spore restore --list` shows both in one table."""
    common = {field: save[field] for field in _COMMON_FIELDS}
    path = save["path"]
    derived = {"node": save["nodes"][0], "bytes": save["size"], "checkpoint": path, "step": step_of(path)}
    not_applicable = {"path": "", "line": "", "command": "", "save": 0, "partial": False, "keep_last": 0}
    return common | derived | not_applicable
