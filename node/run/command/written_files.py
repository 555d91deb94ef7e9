"""Follows how the command writes its files, and tells its continuous files from its saves.

A save is written from start to end and closed, and half of it is useless. A continuous file, such as a trajectory or a
replay buffer, stays in use across saves, and the program needs it as it is. Mistaking a save for a continuous file
leaves the program what its own disk would have had.
"""

import math
import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from node.base.files.paths import parent_of, with_parents
from node.base.files.stability import read_ends
from node.ingest.files.pacing import BUSY_SECONDS, INCOMPLETE_SECONDS
from node.saves.checkpoint_globs import matches
from node.saves.formats import DamagedError, opened, size_of
from node.saves.names import SAVE_ENDINGS
from node.saves.save_names import final_path, has_state_ending, is_report, may_have_state, numbers_in, pattern_of
from node.saves.unclosed import PAUSE_SECONDS, SIZE_RATIO_MIN
from protocol.steps import step_of

FILES_MAX = 1_000  # open or recently closed files that are remembered
RELAY_SECONDS = 0.1  # a shell exits this soon after its command was killed
NEW_OPEN_SECONDS = 3.0  # a new file of an unknown format is continuous once it has been open for this long
STREAM_REPORTS_MIN = 3  # times that a program reports on its work between two writes to a stream
STREAM_BYTES_PER_SECOND = 1 << 20  # a save is written faster, also if a thread writes it during the training
SINCE_ALONE_MAX = 2  # later saves of a pattern; a single one, such as an initial model, soon stops counting
OUTLASTED_MAX = 32  # patterns that are remembered for one open file
SAMPLE_BYTES = 256  # from each end of a closed file, to notice that the next write only appends


@dataclass(slots=True)
class Write:
    """One period in which a file is open for writing. Times are monotonic."""

    path: str
    opened_at: float = field(default_factory=time.monotonic)
    closed_at: float = 0.0
    writers: set[int] = field(default_factory=set)  # empty until a survey finds it open
    may_miss_close: bool = False  # events were dropped while it was open
    is_surveyed: bool = False
    is_recorded: bool = False  # as continuous
    is_created: bool = False
    has_arrived: bool = False  # with a new directory
    is_renamed: bool = False
    is_modified: bool = False  # by a system call; a write through a mapping causes no event
    is_appended: bool = False
    is_mapped: bool = False
    is_repeated: bool = False  # the command has earlier written this file or a counterpart from start to end
    is_stream: bool = False  # the program writes it slowly, while it does other work
    reports: int = 0  # how often a report was written between two of its writes
    report_number: int = -1  # of the last report before its last write
    checked_at: float = 0.0  # whether it is a stream
    since_alone: float = math.inf  # saves of its pattern since it ended two equal saves in a row
    was_signalled: bool = False  # it was open when the command was asked to stop
    was_killed: bool = False  # its writer died with the file open
    has_lost_writer: bool = False  # a possible writer exited as it closed, and the kernel does not say how
    has_usual_size: bool = False  # that of the last closed file with its pattern
    is_full_size: bool = False  # it is no shorter than that file
    follows_lost_writer: bool = False  # that file had a lost writer, closed before this one opened, and is not larger
    outlasted: dict[str, list[Write]] = field(default_factory=dict)  # writes that began and ended within this one
    size: int = 0  # at the close
    sample: bytes = b""

    @property
    def is_whole_save(self) -> bool:
        """Whether the program has recently ended its saves with such a file, so that no further file is due."""
        return self.since_alone <= SINCE_ALONE_MAX


class WrittenFiles:
    """The open and the recently closed files of one directory. `globs` are those of `--checkpoints`."""

    def __init__(self, root: str, globs: Sequence[str]) -> None:
        self.open: dict[str, Write] = {}
        self.closed: dict[str, Write] = {}  # the last write of each file or new directory, oldest first
        self._by_pattern: dict[str, Write] = {}  # the last closed one
        self._last_closed: list[Write] = []  # no file was written after these were closed
        self.last_state: Write | None = None  # the last closed write of a file that is no report
        self._previous: Write | None = None  # likewise of any file, because a document may complete a save
        self._burst = 0  # a hash of the patterns that were written since the last pause, in their order
        self._previous_burst = 0
        self._report_number = 0
        self._root = root
        self._globs = globs

    def begin(self, path: str) -> Write:
        """Return the write of an open file, which begins now unless it is known."""
        if path not in self.open:
            write = self.open[path] = Write(path)
            if (earlier := self.closed.get(path)) is not None:
                write.is_appended = earlier.is_appended
                write.is_repeated = earlier.is_modified and not self._outlasts_a_save(earlier)
            elif (earlier := self._by_pattern.get(pattern_of(path))) is not None:
                write.is_repeated = not self.is_continuous(earlier)
        return self.open[path]

    def writers(self) -> set[int]:
        """Return the processes that were seen with the open files."""
        return {pid for write in self.open.values() for pid in write.writers}

    def record_write(self, path: str, is_creation: bool, suspects: dict[str, Write]) -> None:
        """Note a write, and remove from `suspects` the closes that it proves deliberate.

        A writer that went on to the next file had closed the earlier ones itself. If the writer of an earlier file is
        known, that process is checked instead. A suspect is a closed file that will be recorded as cut off if its
        writer turns out to be dying from a signal.
        """
        write = self.begin(path)
        write.is_created |= is_creation
        write.is_modified |= not is_creation
        if is_report(path):
            self.record_report()
        else:
            self._detect_stream(write)
        for earlier in self._last_closed:
            if not earlier.writers:
                suspects.pop(earlier.path, None)
        self._last_closed = []
        suspects.pop(path, None)

    def record_report(self) -> None:
        """Note a write to a log or another report, which shows that the program is at work."""
        self._report_number += 1

    def _detect_stream(self, write: Write) -> None:
        """Notice that an open file grows slowly, and has lines of text or is written in turn with reports."""
        write.reports += 0 <= write.report_number < self._report_number
        write.report_number = self._report_number
        now = time.monotonic()
        is_due = now > max(write.opened_at, write.checked_at) + NEW_OPEN_SECONDS
        if not is_due or write.is_stream or write.is_repeated or has_state_ending(write.path):
            return
        write.checked_at = now
        with suppress(DamagedError), opened(Path(self._root, write.path)) as file:
            size = size_of(file)
            sample = read_ends(file.fileno(), size, SAMPLE_BYTES)
            has_lines = b"\n" in sample and sample.isascii() and b"\0" not in sample
            is_slow = size < STREAM_BYTES_PER_SECOND * (now - write.opened_at)
            write.is_stream = is_slow and (has_lines or write.reports >= STREAM_REPORTS_MIN)

    def record_close(self, path: str, suspects: dict[str, Write]) -> None:
        """Note a close, and add it to `suspects`, because the kernel reports a kill's close like any other."""
        write = self.begin(path)
        del self.open[path]
        write.closed_at = time.monotonic()
        earlier = self.closed.pop(path, None)
        is_unwatched = earlier is not None and earlier.has_arrived  # it was written before its directory had a watch
        with suppress(OSError):
            write.size = os.lstat(f"{self._root}/{path}").st_size
        self._detect_append(write, earlier)
        self.closed[path] = write
        write.is_created |= is_unwatched
        if not (write.is_created or write.is_modified):  # it was mapped, or not written at all
            return
        pattern = pattern_of(path)
        if not write.is_appended:
            self._extend_burst(write, pattern)
        if (before := self._by_pattern.get(pattern)) is not None:
            write.has_usual_size = before.size == write.size
            write.is_full_size = before.size <= write.size
            if _continues(before, write, is_new_path=earlier is None or is_unwatched):
                repeats_save = before is self._previous or self._burst == self._previous_burst
                is_alone = repeats_save and parent_of(before.path) == parent_of(path)
                write.since_alone = 0 if is_alone else before.since_alone + 1
            is_successor = before.closed_at < write.opened_at and write.size > before.size * SIZE_RATIO_MIN
            write.follows_lost_writer = before.has_lost_writer and is_successor
        self._by_pattern[pattern] = write
        if not write.is_appended:
            self._previous = write
            self.last_state = self.last_state if is_report(path) else write
        for other in self.open.values():
            is_outlasted = other.opened_at < write.opened_at and not write.is_appended
            if is_outlasted and (len(other.outlasted) < OUTLASTED_MAX or may_have_state(path)):
                other.outlasted[pattern] = [*other.outlasted.get(pattern, ())[:1], write]
        suspects[path] = write
        self._last_closed = [*self._last_closed[-FILES_MAX:], write]

    def _extend_burst(self, write: Write, pattern: str) -> None:
        """Add a closed file to the current burst, or begin the next one. Two equal bursts in a row are whole saves."""
        if self._previous is not None and write.opened_at > self._previous.closed_at + PAUSE_SECONDS:
            self._previous_burst = self._burst
            self._burst = 0
        self._burst = hash((self._burst, pattern))

    def record_arrival(self, path: str, is_renamed: bool) -> None:
        """Note a new directory, a file that it already has, or a file that was renamed to this path."""
        self.closed.pop(path, None)
        self.closed[path] = Write(path, closed_at=time.monotonic(), has_arrived=not is_renamed, is_renamed=is_renamed)
        if is_renamed and (before := self._by_pattern.get(pattern_of(path))) is not None:
            self.closed[path].since_alone = before.since_alone
        if self.open and may_have_state(path) and os.path.isfile(f"{self._root}/{path}"):
            for other in self.open.values():
                other.outlasted.setdefault(pattern_of(path), [self.closed[path]])

    def _detect_append(self, write: Write, earlier: Write | None) -> None:
        """Compare a closed file with its previous state, because an append is often too short for a survey.

        A file that may be a save is opened only once it has grown, because that could pass for the command's read.
        """
        path = write.path
        has_grown = earlier is not None and 0 < earlier.size < write.size
        if is_report(path) or has_state_ending(path) or self._is_in_a_save(path):
            return
        if may_have_state(path) and not (has_grown or write.is_appended):
            return
        with suppress(DamagedError), opened(Path(self._root, path)) as file:
            write.sample = read_ends(file.fileno(), write.size, SAMPLE_BYTES)
            if earlier is not None and write.size < earlier.size:
                write.is_appended = write.is_recorded = False
            elif earlier is not None and has_grown and earlier.sample:
                write.is_appended = read_ends(file.fileno(), earlier.size, SAMPLE_BYTES) == earlier.sample

    def is_continuous(self, write: Write) -> bool:
        """Whether a file is appended to or mapped, or stays open while the program does other work."""
        path = write.path
        if write.is_appended:
            return True
        if final_path(path).endswith((*SAVE_ENDINGS, ".distcp")) or matches(self._globs, path):
            return False
        if not (write.writers or write.is_modified):  # creating a link causes an event too, but no close
            return False
        if self._outlasts_a_save(write):
            return True
        if self._is_in_a_save(path):
            return False
        if write.is_mapped or write.is_stream:
            return True
        if write.is_repeated:
            return False
        open_seconds = (write.closed_at or time.monotonic()) - write.opened_at
        if may_have_state(path):
            return open_seconds > INCOMPLETE_SECONDS
        return open_seconds > (NEW_OPEN_SECONDS if write.is_created else BUSY_SECONDS)

    def _outlasts_a_save(self, write: Write) -> bool:
        """Whether a save began and ended while a file was open. That save may depend on the file's content.

        The ranks or threads of one save also finish at different times. A file that may be part of a save must
        therefore outlast two saves, or one that is stored elsewhere and in another format.
        """
        path = write.path
        is_in_a_save = self._is_in_a_save(path)
        may_be_save = is_in_a_save or write.is_repeated or may_have_state(path)
        for pattern, others in write.outlasted.items():
            finished = [other.path for other in others if not other.was_killed]
            if not finished or pattern == pattern_of(path):
                continue
            if not may_be_save:
                return True
            is_save = may_have_state(finished[0]) or matches(self._globs, finished[0])
            is_saved_twice = len(finished) > len(set(finished))
            has_other_format = Path(pattern).suffix != Path(pattern_of(path)).suffix
            if is_save and (is_saved_twice or (has_other_format and not is_in_a_save)):
                return True
        return False

    def _is_in_a_save(self, path: str) -> bool:
        """Whether the user has named a file or its directory as a checkpoint, or that directory's name has a step."""
        folder = parent_of(path)
        is_selected = any(matches(self._globs, each) for each in with_parents(path))
        return is_selected or step_of(f"{folder}/") is not None

    def written_last(self) -> set[str]:
        """Return the closed files after which the command wrote only reports. An exception can have closed no other."""
        mtimes_ns = {}
        for path, write in self.closed.items():
            with suppress(OSError):
                status = os.lstat(f"{self._root}/{path}")
                if stat.S_ISREG(status.st_mode) and not self.is_continuous(write):
                    mtimes_ns[path] = status.st_mtime_ns
        last_ns = max((mtimes_ns[path] for path in mtimes_ns if not is_report(path)), default=0)
        return {path for path in mtimes_ns if mtimes_ns[path] >= last_ns and not self.closed[path].is_renamed}

    def closed_just_now(self) -> list[Write]:
        """Return the files that were closed a moment ago with no write after them, as a kill would leave them."""
        return [write for write in self._last_closed if write.closed_at > time.monotonic() - RELAY_SECONDS]

    def forget_oldest(self) -> None:
        """Bound the memory: a table that has reached twice its limit keeps its newest paths and its continuous ones."""
        for table in (self.open, self.closed, self._by_pattern):
            if len(table) > 2 * FILES_MAX:
                continuous_last = sorted(table.items(), key=lambda item: self.is_continuous(item[1]))
                for path, write in continuous_last[:-FILES_MAX]:
                    write.outlasted.clear()
                    del table[path]


def _continues(before: Write, write: Write, is_new_path: bool) -> bool:
    """Whether a write is the next save of a series, and not another rank's part of the same save.

    It overwrites the same file, or creates a file with a single number in its path, which must then be the step.
    """
    if before.closed_at > write.opened_at:
        return False
    is_same_file = before.path == write.path
    return is_same_file or (is_new_path and write.is_created and len(numbers_in(write.path)) == 1)
