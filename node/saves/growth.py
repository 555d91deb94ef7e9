"""Recognizes the logs among the files that are open for writing, below the root and in watched directories alike.

A log is useful while its program still appends to it. A file is a log if it has a log's name, or if it has lines of
text, has grown at its end, and has not changed otherwise. Binary formats do not count, because their programs write an
index or a header last.
"""

import os
import re
import time
from typing import NamedTuple

from node.base.files.stability import read_ends
from node.saves.names import SAVE_ENDINGS, STATE_OR_DATA_ENDINGS, is_log

SAMPLE_BYTES = 2048  # compared at each end
FILES_MAX = 10_000  # beyond this, the oldest file has to be recognized again
EMPTY_SECONDS = 3.0  # a program that has just opened a file is likely to write to it
DOCUMENT_ENDINGS = (".json", ".ipynb", ".yaml", ".yml", ".toml", ".xml", ".html", ".svg")  # useless until complete

_STATE_ENDINGS = (*SAVE_ENDINGS, *STATE_OR_DATA_ENDINGS)
_ROWS_ENDING = ".dat"  # simulations append rows of text to such files
_BINARY = re.compile(rb"[\x00-\x06\x10-\x1a]")  # control characters that terminals do not use
_LINE_END = re.compile(rb"[\r\n]")


class _Seen(NamedTuple):
    inode: int
    size: int
    ends: int  # a hash of the first and the last bytes
    has_grown: bool
    was_edited: bool


class GrowingLogs:
    """Compares each open file with its previous state. One thread observes, and any thread may ask."""

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}

    def __contains__(self, path: str) -> bool:
        seen = self._seen.get(path)
        return is_log(path) or (seen is not None and seen.has_grown and not seen.was_edited)

    def observe(self, fd: int, path: str, status: os.stat_result) -> None:
        """Note the state of a file that may have a writer. Raises OSError."""
        is_state = path.endswith(_STATE_ENDINGS) and not path.endswith(_ROWS_ENDING)
        if is_log(path) or is_state or path.endswith(DOCUMENT_ENDINGS):
            return
        size = status.st_size
        ends = read_ends(fd, size, SAMPLE_BYTES)
        before = self._seen.get(path)
        if _BINARY.search(ends):
            self.forget(path)
        elif before is None or before.inode != status.st_ino or size < before.size:  # new, or rotated
            self._seen[path] = _Seen(status.st_ino, size, hash(ends), has_grown=False, was_edited=False)
        else:
            has_grown = before.has_grown or (size > before.size and _LINE_END.search(ends) is not None)
            was_edited = before.was_edited or hash(read_ends(fd, before.size, SAMPLE_BYTES)) != before.ends
            self._seen[path] = _Seen(status.st_ino, size, hash(ends), has_grown, was_edited)
        if len(self._seen) > FILES_MAX:
            self.forget(next(iter(self._seen.copy())))

    def forget(self, path: str) -> None:
        self._seen.pop(path, None)


def stays_empty(path: str, status: os.stat_result) -> bool:
    """Whether an open file has been empty for a while, like a lock file, so that nothing waits for its close."""
    if status.st_size or path.endswith(_STATE_ENDINGS):
        return False
    return abs(time.time() - status.st_ctime) >= EMPTY_SECONDS
