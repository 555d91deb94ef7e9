"""Decides how much of an open log is copied."""

import os

TEXT_ENDINGS = (".log", ".jsonl", ".csv", ".tsv")  # copied up to the last complete line
BLOCK_BYTES = 1 << 20


def end_of_copy(fd: int, path: str, size: int, least: int = 0, keeps_progress: bool = False) -> int:
    """Return where the copy of an open log ends. Text ends after its last complete line, but not before `least`.

    A program would append its next row to a partial one. With `keeps_progress`, a `.log` keeps its partial line, such
    as a progress bar.
    """
    if not path.endswith(TEXT_ENDINGS) or (keeps_progress and path.endswith(".log")):
        return size
    while size > least:
        start = max(least, size - BLOCK_BYTES)
        found = os.pread(fd, size - start, start).rfind(b"\n")
        if found >= 0:
            return start + found + 1
        size = start
    return least
