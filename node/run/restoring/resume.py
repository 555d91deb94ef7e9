"""Decides whether a run is new, and otherwise brings its directory back. When in doubt it waits, and then fails."""

import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Any

from node.base.ipc.client import Client, ask
from node.base.ipc.errors import CommandError
from node.commands.restore import LocalPolicy, restore, set_aside_torn
from node.commands.restore.attempt_label import AttemptLabel
from node.commands.restore.damage import INCOMPLETE
from node.commands.restore.progress import RestoreProgress
from node.commands.restore.retired import kept_snapshots
from node.commands.restore.source import Source
from node.commands.restore.workflow import Restored, complete_among
from node.run.messages import listed
from node.run.restoring.tidying import report_set_aside, set_aside_training
from node.saves.attempts import later_checkpoint
from node.saves.checkpoints import checkpoints_in
from protocol import shell
from protocol.errors import Code
from protocol.runs.lines import Line
from protocol.scope import SLOW_LISTING
from protocol.streams.summary import shortened
from storage import presence
from storage.snapshots.entries import PUBLISHING

ASK_SECONDS = 3.0  # per request, so that the user soon learns why the start is delayed
RETRY_SECONDS = 0.5
FORCE = "or pass --force to start with what is reachable"


@dataclass(frozen=True, slots=True)
class KnownRun:
    """What the agent knows of a run before the attempt takes its lease."""

    state: str  # of the last attempt, or "" for a new run
    absent_nodes: list[str]  # the persistent nodes that are down
    was_written_here: bool  # this node had the last lease, and nobody has rolled the run back since
    deleted_ms: int = 0  # when `spore rm` last deleted a run of this name


@dataclass(frozen=True, slots=True)
class Resumption:
    """Restores the run `name` into `folder` through the agent at `directory`, waiting up to `seconds` for nodes."""

    directory: Path
    name: str
    folder: Path
    seconds: float
    force: bool
    say: Callable[[str], None]
    globs: Sequence[str] = ()  # of `--checkpoints`
    training: int = 0  # the snapshots of an earlier one do not count; see `Line`
    own_paths: Sequence[Path] = ()  # see `Options`
    progress: RestoreProgress = field(default_factory=RestoreProgress)  # of all downloads of the attempt

    def await_records(self) -> KnownRun:
        """Wait until the agent has the other nodes' records, because an existing run would otherwise look new.

        The user's --force ends the wait. So does a node that is down, if this node wrote the run last and therefore
        knows it. Raises CommandError after the timeout.
        """
        until = time.monotonic() + self.seconds
        has_announced_wait = False
        with Client(self.directory) as client:
            while True:
                response = client.ask("run_state", run=self.name, timeout_seconds=ASK_SECONDS)
                known = KnownRun(response["state"], response["absent"], response["here"], response["deleted_ms"])
                if response["caught_up"]:
                    return known
                why = SLOW_LISTING if response["listing"] else "no peer has sent its records"
                if known.absent_nodes:
                    why = f"{listed(known.absent_nodes)} cannot be reached"
                if self.force or (known.was_written_here and known.absent_nodes):
                    self.say(f"{why}; continuing with what this node knows of {self.name}")
                    return known
                if time.monotonic() > until:
                    message = f"cannot tell whether {self.name} has checkpoints elsewhere: {why}; see `spore peers`"
                    raise CommandError(f"{message}, {FORCE}", code=Code.PEER_UNREACHABLE)
                if not has_announced_wait:
                    self.say(f"waiting up to {self.seconds:g} s to learn whether {self.name} exists: {why}")
                has_announced_wait = True

    def restore(self, absent: list[str], wrote_last: bool, leave: Collection[str] = ()) -> bool:
        """Restore the newest complete snapshot that can be assembled, and return whether one was restored.

        If the newest cannot be assembled, this retries while it may still arrive, and raises CommandError after
        `seconds` without progress. Without a restore the local files stay, but torn checkpoints are moved aside so that
        no trainer loads them. `absent` has the nodes that are down. `leave` has this host's shares, which no snapshot
        contains.
        """
        failing_since = math.inf
        say_once = cache(self.say)
        self._require_no_partial_restore()
        if self._continues_from_local_saves(wrote_last):
            self.report_set_aside(set_aside_torn(self.folder, leave, self.globs))
            return False
        self._report_partial_snapshot()
        while snapshots := self.complete_snapshots():
            newest = snapshots[0]
            if wrote_last and absent and self._is_intact_locally(newest["checkpoint"]):
                break  # the directory is still as this node left it, so its holders are not needed
            would_leave_training = self.training and not any(row["available"] for row in snapshots)
            restored = None if would_leave_training else self._restore_newest_available(leave, say_once)
            if restored is not None and not restored.fell_back:
                return True
            restored_id = restored.snapshot if restored else ""
            snapshots = self.complete_snapshots() or snapshots
            reason_to_wait = _reason_to_wait(snapshots, restored_id, absent, self._has_saves_of(snapshots[0]))
            reason_to_wait = reason_to_wait or self._reason_not_to_start_over(snapshots, restored, wrote_last)
            if not reason_to_wait or self.force:
                self.say(f"the last writes of {self.name} on {newest['node']} are on no reachable node")
                if restored is not None:
                    return True
                break
            failing_since = min(failing_since, time.monotonic())
            if time.monotonic() >= max(failing_since, self.progress.gained_at) + self.seconds:
                raise self.unavailable_error(reason_to_wait)
            time.sleep(RETRY_SECONDS)
        if self._may_have_earlier_training(self.snapshots(), wrote_last):
            self.report_set_aside(set_aside_training(self.folder, self.own_paths))
        self.report_set_aside(set_aside_torn(self.folder, leave, self.globs))
        return False

    def _continues_from_local_saves(self, wrote_last: bool) -> bool:
        """Whether only a partial snapshot has a checkpoint, and the directory has that too, or a later one.

        Raises CommandError if it has not, because the run would start over. Only the user can tell whether the command
        needs the files that the snapshot lacks.
        """
        snapshots = self.snapshots()
        partial = takewhile(lambda row: row["partial"], snapshots)
        saved = next((row for row in partial if row["checkpoint"] and row["available"]), None)
        if saved is None or any(row["checkpoint"] for row in complete_among(snapshots)):
            return False
        why = f"only a partial snapshot has its checkpoint {saved['checkpoint']}"
        local = self._whole_checkpoints()
        if saved["checkpoint"] in map(shortened, local) or (wrote_last and local):
            self.say(f"warning: {self.name} continues with the local files, because {why}")
            return True
        if self.force:
            return False
        remedy = f"run `{self._restore_command(saved, str(self.folder))}` to continue from it anyway"
        message = f"{self.name} cannot be restored: {why}, and other files may be missing; {remedy}"
        raise CommandError(f"{message}, or pass --force to start without it", code=Code.UNAVAILABLE)

    def _report_partial_snapshot(self) -> None:
        """Say that the run passes over its newest snapshot, if that is partial, and how to get its files."""
        snapshots = self.snapshots()
        if not (snapshots and snapshots[0]["partial"]):
            return
        start = "continues from a complete one" if complete_among(snapshots) else "starts with the local files"
        remedy = self._restore_command(snapshots[0], "DIRECTORY")
        self.say(f"warning: the newest snapshot of {self.name} is partial, so the run {start}; `{remedy}` returns it")

    def _restore_command(self, row: dict[str, Any], destination: str) -> str:
        return shell.command("spore", "restore", self.name, destination, "--snapshot", row["snapshot"])

    def _may_have_earlier_training(self, snapshots: list[dict[str, Any]], wrote_last: bool) -> bool:
        """Whether a directory that was not restored may have files from before `--fresh`."""
        if not self.training:
            return False
        if not snapshots:
            return replace(self, training=0).exists()  # otherwise the --dir is new, and its files are the user's
        return not (wrote_last or self._has_saves_of(snapshots[0]))

    def _has_saves_of(self, row: dict[str, Any]) -> bool:
        """Whether the directory's label says that it continues a snapshot, and it has a whole checkpoint."""
        label = AttemptLabel.read(self.folder, self.directory, self.name)
        continues = label.relation_to(row, self.folder, self.directory).continues
        return continues and self._whole_checkpoints() != []

    def _require_no_partial_restore(self) -> None:
        """Refuse a directory for which `spore restore` lacked files. A checkpoint in it may only look whole."""
        marker = self.folder / INCOMPLETE
        if not presence.exists(marker):
            return
        why = f"the last `spore restore` to {self.folder} lacked files"
        if not self.force:
            raise self.unavailable_error(f"{why}; restore a whole snapshot there")
        self.say(f"warning: {why}")
        marker.unlink(missing_ok=True)

    def _reason_not_to_start_over(
        self, snapshots: list[dict[str, Any]], restored: Restored | None, wrote_last: bool
    ) -> str:
        """Return why the run must not start, if damage has left it no checkpoint. Its pruning would delete the rest."""
        stored = next((row for row in snapshots if row.get("was_stored")), None)
        if stored is None or stored["available"] or (restored is not None and restored.checkpoint):
            return ""
        has_it_locally = self._is_intact_locally(stored["checkpoint"]) if stored["checkpoint"] else wrote_last
        return "" if has_it_locally else "stored files are damaged or lost; `spore restore` returns the intact ones"

    def _restore_newest_available(self, leave: Collection[str], warn: Callable[[str], None]) -> Restored | None:
        """Try the snapshots once, newest first. Returns None if the reachable nodes can deliver none of them.

        That is no error yet, because the caller decides whether to wait for absent nodes or to start without a restore.
        """
        policy = LocalPolicy(keep_newer=True, globs=self.globs, leave=leave)
        try:
            restored = restore(self.directory, self.name, self.folder, policy=policy, warn=warn, progress=self.progress)
        except CommandError as error:
            if error.code in (Code.UNAVAILABLE, Code.HOLDERS_DOWN):
                return None
            raise
        self.report_set_aside(restored.set_aside)
        return restored

    def _is_intact_locally(self, checkpoint: str) -> bool:
        """Whether the directory needs no restore, because it has this checkpoint whole and has no later one.

        `checkpoint` is from a snapshot's record, which has only the end of a long path.
        """
        if presence.exists(self.folder / PUBLISHING):  # an interrupted restore left only a part of the directory
            return False
        if later_checkpoint(self.directory, self.name, self.folder, self.globs) is not None:
            return False
        return checkpoint in map(shortened, self._whole_checkpoints())

    def _whole_checkpoints(self) -> list[str]:
        return [found.path for found in checkpoints_in(self.folder, self.globs) if found.whole]

    def source_of(self, snapshot: str) -> Source:
        return Source(self.directory, self.name, snapshot, progress=self.progress)

    def absent_nodes(self) -> list[str]:
        """Return the persistent nodes that are down now."""
        absent: list[str] = ask(self.directory, "run_state", run=self.name, timeout_seconds=RETRY_SECONDS)["absent"]
        return absent

    def exists(self) -> bool:
        """Whether the run has snapshots. After `spore rm` it has none, and its name is free again."""
        return bool(self.snapshots())

    def snapshots(self) -> list[dict[str, Any]]:
        """List the snapshots of the run's training, newest first. A run that the agent does not know has none.

        The attempt uses them to tell a new run from one that it must restore.
        """
        rows = kept_snapshots(self.directory, self.name)
        return list(takewhile(lambda row: Line.parse(row["command"]).training >= self.training, rows))

    def complete_snapshots(self) -> list[dict[str, Any]]:
        """List the snapshots that the run may continue from, newest first."""
        return complete_among(self.snapshots())

    def report_set_aside(self, paths: list[str]) -> None:
        """Move the files that a restore has set aside to the private directory, and tell the user."""
        report_set_aside(self.folder, self.directory, paths, self.say)

    def unavailable_error(self, why: str) -> CommandError:
        """Return the error that ends an attempt whose newest state cannot be restored. It mentions --force."""
        return CommandError(f"{self.name} cannot be restored: {why}, {FORCE}", code=Code.UNAVAILABLE)


def _reason_to_wait(snapshots: list[dict[str, Any]], restored_id: str, absent: list[str], has_saves: bool) -> str:
    """Return why the run must not continue without the snapshots that are newer than the restored one, or "".

    A machine that is destroyed without notice usually takes its last snapshot with it, so that loss alone is accepted.
    `snapshots` is ordered newest first, and `restored_id` is "" if none was restored. `has_saves` says that the
    directory still has the saves that were never uploaded.
    """
    skipped = []
    has_restored_checkpoint = False
    for row in snapshots:
        if row["snapshot"] == restored_id:
            has_restored_checkpoint = bool(row["checkpoint"])
            break
        skipped.append(row)
    if any(row["available"] for row in skipped):
        return "the nodes that hold its newest snapshot do not deliver it; see `spore peers`"
    # One absent node cannot have all copies of durable data, but it is worth a wait if the run would start over.
    if len(absent) > 1 or (absent and not has_restored_checkpoint):
        return f"{listed(absent)} may hold its newest snapshot; start them"
    lost_saves = {row["save"] for row in skipped if row["checkpoint"]}
    if len(lost_saves) > 1 and not (has_restored_checkpoint or has_saves):
        return "every copy of its checkpoints is on a node that is gone; recover one with `spore adopt`"
    return ""
