"""Decides when a sample of rows is not enough to show that a database succeeds its last state.

A program's own commits change a file in place, and the rows that they remove are not lost. That argument fails if
another file has taken the path, or if the machine has crashed. All rows of the largest table are then compared.

Each state records a *file mark*: a hash of the inode number and the birth time, and three numbers from the header. The
numbers show that a file was overwritten, as by `cp`: SQLite never lowers the change counter or the schema cookie, and
without auto-vacuum it shrinks a file only by VACUUM, which raises the cookie.
"""

from __future__ import annotations

import ctypes
import os
import re
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path

from node.sqlite.header import CHANGE_COUNTER, LARGEST_ROOT_PAGE, SCHEMA_COOKIE, SIZE_IN_PAGES
from protocol.values import Digest, Record, text_in

FILE = "file"  # the meta field with the file mark
RECREATED = "was recreated"
CRASHED = "may have lost rows in a crash"
RESETS_MAX = 3  # this many consecutive resets within an hour mean that the application rewrites its rows
RESETS_SECONDS = 3600.0
RECREATED_SHARE = 0.5  # of the rows; a new file that lacks fewer is an edit of the same database
LAST_COPY = f"was reset {RESETS_MAX} times in an hour, so further resets get no copies; give each file a new name"
AT_FDCWD = -100  # linux/fcntl.h
AT_EMPTY_PATH = 0x1000
STATX_BTIME = 0x800  # linux/stat.h
BIRTH_TIME = slice(80, 92)  # in `struct statx`; zeros if the file system has none
_NUMBER = re.compile(r"\.([0-9a-f]{1,8})")
_LIBC = ctypes.CDLL(None)


def file_id(file: Path | int) -> str:
    """Identify the file at a path or descriptor, or return "" if there is none. A new file often reuses an inode."""
    answer = ctypes.create_string_buffer(256)
    where = (file, b"", AT_EMPTY_PATH) if isinstance(file, int) else (AT_FDCWD, os.fsencode(file), 0)
    with suppress(AttributeError):  # only Linux has this call
        _LIBC.statx(*where, STATX_BTIME, answer)
    try:
        inode = os.stat(file).st_ino
    except OSError:
        return ""
    return blake2b(b"%d" % inode + answer.raw[BIRTH_TIME], digest_size=4).hexdigest()


def file_mark(identity: str, header: bytes) -> str:
    """Return a file mark. A copy through SQLite has a header of its own, so its mark is only the identity."""
    if not header:
        return identity
    pages = b"" if any(header[LARGEST_ROOT_PAGE]) else header[SIZE_IN_PAGES]
    numbers = map(int.from_bytes, (header[CHANGE_COUNTER], header[SCHEMA_COOKIE], pages))
    return "{}.{:x}.{:x}.{:x}".format(identity, *numbers)


def needs_copy(doubt: str, absent_share: float | None) -> bool:
    """Whether to keep a state as `NAME~<time>`, given the share of its largest table's rows that the file lacks.

    The share is None if the file is damaged or could not be compared. A replacement is then left to the sample.
    """
    if doubt == CRASHED:
        return absent_share != 0
    return absent_share is not None and absent_share >= RECREATED_SHARE


def _is_other_file(earlier_mark: str, mark: str) -> bool:
    """Compare the parts that both marks have. A state of an older release has none."""
    earlier_id, earlier_numbers = _parse(earlier_mark)
    identity, numbers = _parse(mark)
    if "" not in (earlier_id, identity) and identity != earlier_id:
        return True
    has_lower_counter = numbers[:1] < earlier_numbers[:1]
    has_lower_cookie_or_size = numbers[1:] < earlier_numbers[1:]
    return bool(numbers) and (has_lower_counter or has_lower_cookie_or_size)


def _parse(mark: str) -> tuple[str, list[int]]:
    return mark.partition(".")[0], [int(number, 16) for number in _NUMBER.findall(mark)]


@dataclass(slots=True)
class ResetStreak:
    """Counts consecutive resets. An application that always rewrites its rows must not fill the disks with copies."""

    is_routine: bool = False  # further resets get no copies
    _times: list[float] = field(default_factory=list)

    def admit(self, now: float) -> bool:
        """Count a reset, and return whether it gets a copy."""
        if self.is_routine:
            return False
        self._times = [at for at in self._times if now - at < RESETS_SECONDS]
        self._times.append(now)
        self.is_routine = len(self._times) >= RESETS_MAX
        return True

    def end(self) -> None:
        self.is_routine = False
        self._times = []


@dataclass(slots=True)
class Succession:
    """Relates one database's file to its last whole version, or to its stream's last snapshot."""

    # Separate from the streak of sampled resets, so that routine replacements cannot use up their copies.
    streak: ResetStreak = field(default_factory=ResetStreak)
    _state: Digest = b""
    _mark: str = ""

    def note_contained(self, state: Record, mark: str) -> None:
        """Note that this agent has found a file to continue a state. It need not be the one in the state's record."""
        self._state = state.digest
        self._mark = mark

    def doubt(self, state: Record, mark: str, has_crashed: bool) -> str:
        """Return why the file with this mark needs a comparison of all rows with a state, or "" if it needs none."""
        was_seen = state.digest == self._state
        if has_crashed and not was_seen:
            return CRASHED
        earlier_mark = self._mark if was_seen else text_in(state.meta, FILE)
        return RECREATED if _is_other_file(earlier_mark, mark) else ""
