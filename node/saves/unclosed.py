"""The record in which `spore run` tells the agent and the next restore how its command has written some files.

Only `spore run` sees the command's processes and the order of their writes. It appends to the record, which outlasts
both `spore run` and the agent. The last line about a path counts.
"""

import json
import math
import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import NamedTuple

from node.base.files.paths import is_within, name_of
from node.base.files.stability import statuses_of
from node.saves.checkpoint_globs import selected_around
from node.saves.formats import DamagedError, opened
from node.saves.private_directory import private_directory
from node.saves.save_names import may_have_state
from node.saves.shards import is_finished_shard
from protocol.steps import step_of
from storage.checkouts import remove_hidden
from storage.snapshots.entries import ASIDE, path_problem

NAME = "unclosed.jsonl"  # in the private directory
RECORD = f"{ASIDE}/{NAME}"  # in the run's directory, where release 0.4.0 kept it
COMPACT_BYTES_MIN = 1 << 20  # about 10,000 lines; a longer record is compacted whenever its size has doubled
READ_BYTES_MAX = 256 << 20  # the record is untrusted; this is enough for a million unclosed files
MARKS_MAX = 10_000  # that a compaction keeps besides the unclosed files, because each costs every reader a stat
NOTICE_SECONDS = 0.15  # the time that `spore run` gets to record a file after the kernel has closed it
PAUSE_SECONDS = 10.0  # between two files of one save, or between an exception and the command's exit
SIZE_RATIO_MIN = 0.95  # compression varies the size of a save by less

_data_directories: set[Path] = set()  # a process has only one, except in tests


def search_data_directory(data: Path) -> None:
    """Let this process find the records in a data directory, which has those of mount points."""
    _data_directories.add(data)


def _record_of(root: str) -> Path:
    """Return the record in the run's directory if there is one, and otherwise that in the private directory."""
    former = Path(root, RECORD)
    if os.path.lexists(former):
        return former
    places = (private_directory(root, data) for data in tuple(_data_directories) or [Path(root)])
    return next((place / NAME for place in places if not place.is_relative_to(root)), former)


class Mark(StrEnum):
    """The statement of one line. CONTINUOUS lasts as long as the inode, and the others until the next write."""

    UNCLOSED = ""  # it belongs to an interrupted save; such a line has no mark
    CONTINUOUS = "continuous"  # the command appends to it, maps it or keeps it open, so each of its states counts
    ORDINARY = "ordinary"  # revokes an earlier line
    LAST = "last"  # the command was aborted soon after it wrote this path, so more files may have been due
    UNWOUND = "unwound"  # likewise, and an exception may have closed it before its end
    SUSPECT = "suspect"  # counts as UNCLOSED, but the kill is a guess
    PAUSED = "paused"  # like LAST, but over PAUSE_SECONDS passed until the abort; the line says how many


class _Line(NamedTuple):
    mark: Mark
    signature: list[int]
    quiet_seconds: float
    text: bytes


@dataclass(frozen=True, slots=True)
class UnclosedFiles:
    """The lines that still apply. `mtimes_ns` has the UNCLOSED and SUSPECT paths, and `marks` all but the UNCLOSED."""

    mtimes_ns: dict[str, int] = field(default_factory=dict)
    marks: dict[str, Mark] = field(default_factory=dict)
    quiet_seconds: dict[str, float] = field(default_factory=dict)  # of the PAUSED paths

    @classmethod
    def read(cls, root: str, globs: Sequence[str] = ()) -> UnclosedFiles:
        """Read a directory's record. It is untrusted, so malformed lines are ignored.

        In `mtimes_ns`, a directory that `globs` select replaces its unclosed files.
        """
        found = cls()
        for path, line in _valid_lines(root, _record_of(root)).items():
            if line.mark in (Mark.UNCLOSED, Mark.SUSPECT):
                found.mtimes_ns[selected_around(globs, path)] = line.signature[-1]
            if line.mark is not Mark.UNCLOSED:
                found.marks[path] = line.mark
            if line.mark is Mark.PAUSED:
                found.quiet_seconds[path] = line.quiet_seconds
        return found

    def continuous(self) -> set[str]:
        """Return the files that a snapshot copies as they are, with each save."""
        return {path for path, mark in self.marks.items() if mark is Mark.CONTINUOUS}

    def within(self, top: str) -> list[str]:
        """Return the unclosed files at or below a path."""
        return [path for path in self.mtimes_ns if is_within(path, top)]

    def was_aborted_after(self, path: str, seconds: float = PAUSE_SECONDS) -> bool:
        """Whether the command was aborted within some seconds of its write to a path, or within PAUSE_SECONDS."""
        return self.marks.get(path) in (Mark.LAST, Mark.UNWOUND) or self.quiet_seconds.get(path, math.inf) < seconds

    def was_aborted_in(self, top: str) -> bool:
        """Whether the command was aborted while it wrote at or below a path, or just afterwards."""
        last = (path for path, mark in self.marks.items() if mark in (Mark.LAST, Mark.UNWOUND))
        return any(is_within(path, top) for path in (*self.mtimes_ns, *last))

    def tearing(self, checkpoint: str) -> str:
        """Return an unclosed file that makes a checkpoint incomplete, or "".

        A directory without a step in its name may be a whole run's, so only the saves in it count.
        """
        is_one_save = step_of(name_of(checkpoint)) is not None
        for path in self.within(checkpoint):
            if is_one_save or path == checkpoint or may_have_state(path):
                return path
        return ""


def _mtime_ns(root: str, path: str) -> int | None:
    with suppress(OSError):
        return os.lstat(f"{root}/{path}").st_mtime_ns
    return None


def _compared(mark: Mark, status: os.stat_result) -> slice:
    """Select the numbers of a signature that must match. A remount may change the inode of a torn file.

    The inode is needed only if a restore may have brought a file of the same size from the same whole second.
    """
    if mark is Mark.CONTINUOUS:
        return slice(1)
    is_time_enough = status.st_mtime_ns % 10**9 or status.st_mtime_ns == status.st_ctime_ns
    return slice(1 if is_time_enough else 0, None)


def _valid_lines(root: str, record: Path) -> dict[str, _Line]:
    """Return the last line about each path, oldest first, unless the path has changed since."""
    valid = {}
    for path, line in _last_lines(record).items():
        with suppress(OSError):
            status = os.lstat(f"{root}/{path}")
            compared = _compared(line.mark, status)
            if _signature(status)[compared] != line.signature[compared]:
                continue
            if not (line.mark in (Mark.UNCLOSED, Mark.SUSPECT) and is_finished_shard(path, partial(_mtime_ns, root))):
                valid[path] = line
    return valid


def _last_lines(record: Path) -> dict[str, _Line]:
    texts: list[bytes] = []
    with suppress(DamagedError), opened(record) as file:
        size = os.fstat(file.fileno()).st_size
        start = max(0, size - READ_BYTES_MAX)
        texts = os.pread(file.fileno(), size - start, start).splitlines()
    last: dict[str, _Line] = {}
    for text in texts:
        with suppress(ValueError, TypeError, IndexError, OverflowError, RecursionError):
            path, inode, size, time_ns, *rest = json.loads(text)
            mark = Mark(rest[0]) if rest else Mark.UNCLOSED
            quiet_seconds = float(rest[1]) if mark is Mark.PAUSED else 0.0
            if isinstance(path, str) and not path_problem(path):
                last.pop(path, None)
                last[path] = _Line(mark, [inode, size, time_ns], quiet_seconds, text)
    return last


def _compact(root: str, record: Path) -> None:
    """Replace a record by its valid lines about unclosed files, and its newest other valid lines. Raises OSError."""
    lines = [line for line in _valid_lines(root, record).values() if line.mark is not Mark.ORDINARY]
    unclosed = [line for line in lines if line.mark in (Mark.UNCLOSED, Mark.SUSPECT)]
    others = [line for line in lines if line.mark not in (Mark.UNCLOSED, Mark.SUSPECT)]
    draft = record.with_suffix(".tmp")
    flags = os.O_WRONLY | os.O_TRUNC | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
    with open(os.open(draft, flags, 0o644), "wb") as file:
        file.write(b"\n".join(line.text for line in (*unclosed, *others[-MARKS_MAX:])))
        file.flush()
        os.fsync(file.fileno())
    draft.replace(record)


def record_unclosed(root: str, paths: Iterable[str], mark: Mark = Mark.UNCLOSED, quiet_seconds: float = 0.0) -> None:
    """Add paths to a directory's record. A failure is ignored, because the checks of the formats still apply."""
    details = {Mark.UNCLOSED: [], Mark.PAUSED: [mark, round(quiet_seconds, 1)]}.get(mark, [mark])
    lines = []
    for path, status in statuses_of(root, paths).items():
        lines.append(json.dumps([path, *_signature(status), *details]))
    if not lines:
        return
    record = _record_of(root)
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
    with suppress(OSError):
        record.parent.mkdir(exist_ok=True)
        with open(os.open(record, flags, 0o644), "w") as file:
            size = os.fstat(file.fileno()).st_size
            added = file.write("".join(f"\n{line}" for line in lines))  # the last line of the record may be cut off
        if size + added >= COMPACT_BYTES_MIN and (size + added).bit_length() > size.bit_length():
            _compact(root, record)


def delete_record(root: str) -> None:
    """Delete a directory's record, if it has one."""
    record = _record_of(root)
    with suppress(OSError):
        record.unlink()
        remove_hidden(Path(root, ASIDE))


def _signature(status: os.stat_result) -> list[int]:
    """Return the inode, size and time, which tell whether a path was written after it was recorded.

    A restore that repairs a directory resets its mtime, so a directory has its ctime here.
    """
    time_ns = status.st_ctime_ns if stat.S_ISDIR(status.st_mode) else status.st_mtime_ns
    return [status.st_ino, status.st_size, time_ns]
