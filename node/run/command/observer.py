"""Chooses the command's checkpoint, and follows its saves while it runs."""

import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from node.run.checkpoint import ranking
from node.run.checkpoint.choice import Selector
from node.run.checkpoint.environment import CommandFiles
from node.run.checkpoint.inventory import Checkpoint, Inventory, Scan
from node.run.command.coverage import Coverage
from node.run.command.resumption_report import ResumptionReport
from node.run.command.supervisor import StopRequest
from node.run.command.verification import Verification, restored_files
from node.run.events import Events
from node.run.options import Options
from node.saves.attempts import UNCONFIRMED
from node.saves.labels import read_label, write_label
from protocol.runs.depths import Saved, descent_from, with_depths, with_earlier_ahead

SCAN_SECONDS = 0.25  # between scans, at least
SETTLE_SECONDS = 1.0  # scans continue this long after a change, because a close is reported before it has ended
QUIET_SECONDS = 5.0  # between scans without a change, at least; they find the writes that cause no event
QUIET_SECONDS_MAX = 120.0
QUIET_FACTOR = 40  # those scans pause this many times as long as the others
FAILURE_SECONDS = 30.0  # after a scan that failed
IDLE_FACTOR = 50  # scans take at most 2% of one core
BLOCKED_FACTOR = 10  # and at most 10% of the time, which on a network file system is mostly spent waiting
BLOCKED_SECONDS_MAX = 30.0  # that count; the process may have been suspended


class Observer:
    """Call `choose`, `expect_read`, `start` and `finish` in this order. It scans in a thread between the last two."""

    def __init__(self, options: Options, is_first_host: bool, say: Callable[[str], None], events: Events) -> None:
        self._options = options
        self._say = say
        self._events = events
        self._is_first_host = is_first_host
        self._earlier_marks: set[int] = set()  # of the checkpoints from before the command
        self._inventory = Inventory(options.folders, options.resume.globs)
        self._order: list[Checkpoint] = []
        self._at_start: dict[Path, dict[str, Saved]] = {}  # the depths in each directory whose agent knows them
        self._verification: Verification | None = None
        self._has_warned_of_failure = False
        self._changed_at: Callable[[], float]
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._scan_until_ended, name="observer", daemon=True)
        self.coverage = Coverage(options.folders, is_first_host, say)
        self.report = ResumptionReport(options.name, say)
        self.files = CommandFiles()
        self.selector = Selector(options, say)
        self.restored: Checkpoint | None = None

    @property
    def stop(self) -> StopRequest | None:
        """The request to stop a command that had to resume, and did not."""
        return self._verification.stop if self._verification else None

    def choose(self, agreed: Sequence[str] | None, ask: Callable[..., Any] | None = None) -> None:
        """Scan the restored directories, and set `restored` to the checkpoint that the command resumes from, if any.

        `agreed` has the saves that all hosts must resume from. `ask` sends an optional request to the agent.
        """
        options = self._options
        scan = self._inventory.scan()
        if ask is not None and options.launch.hosts == 1:  # several hosts must agree, and have only the steps in common
            for root in {each.root for each in scan.checkpoints}:
                rows = ask("run_checkpoints", name=str(root)) or ()
                known = {row["path"]: Saved(row["saved_ns"], row["depth"]) for row in rows}
                self._at_start[root] = ranking.depths_of(scan.save_times(root), known)
        self._order = self._ranked(scan)
        # Later scans must not report these unchanged checkpoints as saves of the command.
        self._earlier_marks = {each.mark for each in (*scan.checkpoints, *scan.unfinished)}
        self.selector.begin(self._order, agreed or ())
        self.restored = self.selector.choice.checkpoint
        self.coverage.has_had_files = self.restored is not None
        if self.restored is None and options.resume.globs:
            self._warn_of_unmatched_checkpoint()

    def _ranked(self, scan: Scan) -> list[Checkpoint]:
        """Rank a scan's checkpoints. If the command has resumed, its saves are newer than those from before."""
        continued = self._verification.continued_series if self._verification else []
        depths = {}
        for root, known in self._at_start.items():
            descent = descent_from(known, continued)
            saves = with_earlier_ahead(with_depths(scan.save_times(root), known, descent), known, descent)
            depths[root] = {path: each.depth for path, each in saves.items()}
        return ranking.ranked(scan.checkpoints, self._options.launch.hosts, depths)

    def _warn_of_unmatched_checkpoint(self) -> None:
        """Warn if spore recognizes a checkpoint although `--checkpoints` selects none, as the glob may be wrong."""
        recognized = Inventory(self._options.folders).scan().checkpoints
        if order := ranking.ranked(recognized):
            self._say(f"warning: --checkpoints matches nothing, although there is {order[0].label}")

    def expect_read(self, ask: Callable[..., Any], data: Path, starts_again: bool) -> None:
        """Have the agent observe whether the command resumes. The agent must watch the run's directories.

        From now on the scans open no restored file, because that would pass for the command's read. `data` is the
        agent's directory. A command that `starts_again` after the run has finished need not resume.
        """
        for folder in self._options.folders:
            if read_label(folder, data, UNCONFIRMED):  # the restore has dealt with the earlier attempt's files
                write_label(folder, data, UNCONFIRMED, b"")
        restored = self.restored
        files = restored_files(self._options)
        if restored is None and not files:
            return
        self._verification = Verification(
            self.selector.choice,
            replace(self._options, data=data, require_resume=self._options.require_resume and not starts_again),
            judges=self._is_first_host,
            ask=partial(ask, name=str(restored.root if restored else self._options.folder)),
            command_files=self.files.folder,
            say=self._say,
            events=self._events,
        )
        self._inventory.forbid_opening()
        self._verification.begin(files, uses_depths=bool(self._at_start))

    def start(self, changed_at: Callable[[], float] = lambda: math.inf) -> None:
        """Write the list of checkpoints for the command, and begin to scan for its saves in a thread.

        `changed_at` returns the monotonic time of the last change. A wrong answer only delays the report of a save.
        """
        self._changed_at = changed_at
        self._publish(self.restored)
        self._thread.start()

    def finish(self) -> None:
        """End the thread, and report the command's last saves."""
        self._ended.set()
        self._thread.join()
        if self._inventory.needs_two_scans:
            self._try_scan()
        self._try_scan(is_last=True)

    def close(self) -> None:
        """Let the thread end, and delete the temporary files that were made for the command."""
        self._ended.set()
        self.files.close()

    def _scan_until_ended(self) -> None:
        """Scan after each change, and at once for a restarted worker that waits for the newest checkpoint.

        The scans find the command's saves, which keep its list of checkpoints current and show whether it has resumed.
        """
        scanned_at = earlier_scan_at = -math.inf  # some saves count only in the second scan that sees them
        pause_seconds = 0.0
        while not self._ended.wait(SCAN_SECONDS):
            waiting_workers = self.files.requests()
            now = time.monotonic()
            is_quiet = earlier_scan_at > self._changed_at() + SETTLE_SECONDS
            quiet_seconds = min(QUIET_SECONDS_MAX, max(QUIET_SECONDS, QUIET_FACTOR * pause_seconds))
            if waiting_workers or now >= scanned_at + pause_seconds + (quiet_seconds if is_quiet else 0.0):
                earlier_scan_at = scanned_at
                scanned_at = now
                pause_seconds = self._try_scan()
            elif is_quiet:
                with suppress(Exception):  # the next scan reports it
                    self._verify(Scan(), [], is_last=False)  # a read of the checkpoint is no change
            _release_workers(waiting_workers)

    def _try_scan(self, is_last: bool = False) -> float:
        """Scan, and return the seconds until the next scan. An error must not change the result of the run.

        The scans only report on the command. The agent stores its files without them.
        """
        try:
            return self._scan(is_last)
        except Exception as error:  # the command's files may contain anything
            if not self._has_warned_of_failure:
                self._say(f"warning: cannot follow the command's saves: {error!r}; the agent still stores them")
            self._has_warned_of_failure = True
            return FAILURE_SECONDS

    def _scan(self, is_last: bool) -> float:
        """Find the command's new saves, report them, and update its list of checkpoints.

        Returns the seconds until the next scan. They grow with this scan's cost, so that the trainer is not slowed.
        """
        began = time.monotonic()
        cpu_began = time.thread_time()
        scan = self._inventory.scan()
        self.coverage.check(scan)
        known = set(self._order)
        saves = [each for each in scan.checkpoints if each not in known and each.mark not in self._earlier_marks]
        saves.sort(key=lambda each: (each.saved_ns, each.path))
        # The cost excludes the verification, which may wait for the agent without slowing the trainer.
        blocked_seconds = min(BLOCKED_SECONDS_MAX, time.monotonic() - began)
        self._verify(scan, saves, is_last)
        # After the last scan only a warning needs the order, which takes seconds for a batch job's results.
        is_order_needed = not is_last or len(scan.checkpoints) <= ranking.CANDIDATES_MAX
        if is_order_needed and set(scan.checkpoints) != known:
            self._order = self._ranked(scan)
            self.selector.update(self._order)
            self._publish(self.selector.choice.checkpoint)
        self.selector.warn_of_rivals(is_last)
        cpu_seconds = time.thread_time() - cpu_began
        for save in saves:
            self._events.write_about("saved", save, bytes=save.size, saved_at=save.saved_ns / 1e9)
        return max(IDLE_FACTOR * cpu_seconds, BLOCKED_FACTOR * blocked_seconds)

    def _verify(self, scan: Scan, saves: list[Checkpoint], is_last: bool) -> None:
        """Check whether the command has read the restored checkpoint, or has saved without that.

        A host's share of a multi-host save is never whole on its own disk, but it counts as a save here.
        """
        if self._verification is None:
            self.report.check(self.files.folder, started_over=False)
            return
        new_shares = []
        if self._options.launch.hosts > 1:
            new_shares = [each for each in scan.unfinished if each.size and each.mark not in self._earlier_marks]
            self._earlier_marks.update(each.mark for each in new_shares)
        self._verification.check([*saves, *new_shares], is_last)
        self.report.check(self.files.folder, self._verification.has_started_over)
        if self._verification.was_read:
            # The read has been seen, so a scan that opens the checkpoint can no longer be mistaken for it.
            self._inventory.allow_opening()

    def _publish(self, chosen: Checkpoint | None) -> None:
        """Write the list of checkpoints that the command can read, with the one to resume from at its top."""
        order = self._order
        if chosen is not None:
            others = [each for each in order if each.absolute != chosen.absolute]
            order = [chosen, *others]
        self.files.publish(order, self.selector.choice.certain, self.selector.arguments(), self.selector.refusal)


def _release_workers(requests: Sequence[Path]) -> None:
    """Let restarted workers start, by deleting the files with which they asked for a fresh list of checkpoints."""
    for request in requests:
        with suppress(OSError):
            request.unlink()
