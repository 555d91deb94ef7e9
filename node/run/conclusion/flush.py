"""Waits until the last writes of a command that has ended are durable."""

import math
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from node.base.ipc.errors import CommandError
from node.commands.workflows.errors import row_code, row_reason
from node.run.agent.agent_link import AgentLink
from node.run.command.supervisor import Ending
from node.run.writer.lease import Lease
from node.saves.unclosed import UnclosedFiles, record_unclosed
from protocol.errors import NO_REASON, Code, Reason, reason_of
from protocol.verdict import decide, evidence_of_run

STEP_SECONDS = 10.0  # between checks of the progress and the deadline
SECONDS_MIN = 1.0  # even after the deadline, in case the machine is still there
RELEASE_SECONDS = 4.0  # of a notice, to record the run's end; the agent stops up to 3 s before the deadline
PROGRESS_BYTES = 64 << 10  # per step; less is only gossip


@dataclass(frozen=True, slots=True)
class Flush:
    """The last flush of an attempt. Methods raise TimeoutError if the agent does not answer."""

    ending: Ending
    lease: Lease
    patience_seconds: float
    has_other_hosts: bool
    agent: AgentLink
    say: Callable[[str], None]
    left_out: list[str] = field(default_factory=list)  # `run` adds the paths of interrupted saves
    before_retry: Callable[[], None] = lambda: None
    _cut_off: dict[Path, list[str]] = field(default_factory=dict)  # all that each confirmed snapshot lacks

    def run(self, watches: Mapping[Path, str]) -> Reason:
        """Flush every directory, also after one has failed. Returns why the first is not safe, or NO_REASON.

        After a preemption, the saves that are provably cut off come last. The run is safe without them, because no
        attempt could use them.
        """
        reasons = [self._flush_directory(folder, name) for folder, name in watches.items()]
        for folder, paths in self._cut_off.items():
            why = self._flush_directory(folder, watches[folder], RELEASE_SECONDS)
            if why.code is Code.CONFLICT:
                reasons.append(why)
            elif why:
                self._leave_out(folder, paths, stored=())
                self.agent.keep_uploading()
        return next(filter(None, reasons), NO_REASON)

    def _flush_directory(self, folder: Path, name: str, spare_seconds: float = 0.0) -> Reason:
        """Request snapshots until one makes the directory safe. Returns NO_REASON then, and otherwise why it is not.

        The machine may be destroyed as soon as `spore run` exits, so the last writes need their copies before then. It
        gives up `spare_seconds` before the end of a preemption notice, after `patience_seconds` without upload
        progress, and at once if another writer has taken over the run.
        """
        give_up_at = time.monotonic() + self.patience_seconds
        sent_bytes = 0
        pending = list(UnclosedFiles.read(str(folder)).mtimes_ns)  # until the agent has answered
        has_announced_wait = False
        skip_cut_off = self.ending.preempted and folder not in self._cut_off
        while True:
            began = time.monotonic()
            seconds_left = min(give_up_at - began, self.notice_seconds_left() - spare_seconds)
            try:
                snapshot = self._request_snapshot(name, seconds_left, skip_cut_off)
            except CommandError as error:  # the agent stops shortly before the end of a notice
                return _with_paths(reason_of(error), folder, pending)
            pending = [row["path"] for row in snapshot["pending"]]
            why = _why_unsafe(snapshot, self.ending, UnclosedFiles.read(str(folder)))
            interrupted = [row["path"] for row in snapshot["pending"] if _is_incomplete(row)]
            if not why and snapshot["cut_off"]:
                self._cut_off[folder] = interrupted
                return why
            if not why:
                self._leave_out(folder, interrupted, snapshot["unfinished"])
                return why
            if why.code is Code.CONFLICT:
                return why
            if not has_announced_wait:
                self.say(f"waiting until {name} is safe: {why}")
                self.say(
                    f"this wait ends at the latest after {self.patience_seconds:g} s without upload progress "
                    "(--safe-wait), or on Ctrl-C in a terminal; unsent saves then stay only on this disk"
                )
            has_announced_wait = True
            self.before_retry()
            time.sleep(max(0.0, began + SECONDS_MIN - time.monotonic()))

            sent_before = sent_bytes
            with suppress(CommandError):  # the next request fails too
                sent_bytes = self.agent.ask("status")["sent_bytes"]
            is_uploading = sent_bytes - sent_before > PROGRESS_BYTES
            # No process is left to complete a checkpoint, whereas another host may still be storing its share.
            is_hopeless = why.code is Code.CHECKPOINT_INCOMPLETE and snapshot["durable"] and not self.has_other_hosts
            only_incomplete = len(interrupted) == len(pending)
            is_others_upload = is_hopeless and only_incomplete  # the agent counts the bytes of all its runs
            if is_uploading and not is_others_upload and self.lease.notice is None:
                give_up_at = time.monotonic() + self.patience_seconds
            elif time.monotonic() - began >= seconds_left:
                return _with_paths(why, folder, pending)
            elif is_hopeless:
                give_up_at = min(give_up_at, time.monotonic() + STEP_SECONDS)

    def _leave_out(self, folder: Path, interrupted: list[str], stored: Collection[str]) -> None:
        """Name the paths of an interrupted save, which the next attempt will not get."""
        self.left_out.extend(interrupted)
        if not self.has_other_hosts:  # another host may yet complete a save
            record_unclosed(str(folder), interrupted)  # so that a restart on this disk replaces them too
        for path in interrupted:
            result = "stored as ~incomplete" if path in stored else "left out"
            self.say(f"{path or folder} was not completed, and is {result}")

    def notice_seconds_left(self) -> float:
        """Return the time until this machine is preempted, which is infinite without a notice."""
        notice = self.lease.notice
        return math.inf if notice is None else notice.deadline - time.time()

    def _request_snapshot(self, name: str, seconds_left: float, skip_cut_off: bool) -> dict[str, Any]:
        """Have the agent take the final snapshot, and wait for its copies for one step of the flush."""
        seconds = max(SECONDS_MIN, min(STEP_SECONDS, seconds_left, self.notice_seconds_left() / 2))
        arguments = {"name": name, "timeout_seconds": seconds, "ended": True, "succeeded": self.ending.succeeded}
        return dict(self.agent.ask("snapshot", **arguments, skip_cut_off=skip_cut_off))


def _with_paths(why: Reason, folder: Path, pending: list[str]) -> Reason:
    """Add the pending paths to the reason for which a flush gives up."""
    paths = ", ".join(str(folder / path) for path in pending)
    return Reason(why.code, f"{why}; not stored: {paths}") if paths else why


def _is_incomplete(row: dict[str, Any]) -> bool:
    return row_code(row, Code.IN_PROGRESS) is Code.CHECKPOINT_INCOMPLETE


def _why_unsafe(snapshot: dict[str, Any], ending: Ending, unclosed: UnclosedFiles) -> Reason:
    """Return why the final snapshot does not make the run safe, or NO_REASON if it does.

    The snapshot must be durable and lack nothing. An incomplete checkpoint counts once it is stored as
    `NAME~incomplete`, and the agent reports its files until then. After a failure or a kill, the flush does not wait
    for other hosts to complete one.
    """
    pending = {row["path"]: row_reason(row, Code.IN_PROGRESS) for row in snapshot["pending"]}
    why_not_durable = NO_REASON
    if not snapshot["durable"]:
        text = snapshot["why"] or "its last snapshot has too few copies"
        why_not_durable = Reason(row_code(snapshot, Code.UNDER_REPLICATED), text)
    torn = [path for path in pending if ending.code or unclosed.was_aborted_in(path)]
    verdict = decide(evidence_of_run(pending, why_not_durable, torn + snapshot["unfinished"] + snapshot["cut_off"]))
    return verdict.why
