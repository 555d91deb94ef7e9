"""Judges the files that closed just as a process exited, if the kernel has lost that process's status.

A kill below a launcher then looks like a helper such as `cp`, which closes its file and exits. Such a file is marked as
UNWOUND, so it is interrupted if it has less than its predecessor. It is SUSPECT, and interrupted at any size, if
something else suggests a kill. The snapshot keeps the file as `NAME~incomplete` in both cases.

The marks are guesses, so they end unless the command crashes. The program then gets what its own disk has.
"""

from __future__ import annotations

from node.run.command.written_files import Write
from node.watch.unclosed import Mark, UnclosedFiles, record_unclosed


class LostWriters:
    """Marks such files in one directory."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._closed_at: dict[str, float] = {}  # by marked path

    def record(self, write: Write, is_exit_unexpected: bool) -> None:
        """Mark a file, unless its predecessor ended in the same way, as each save through a helper does."""
        if write.lost_predecessor:
            earlier = self._closed_at.keys() & {write.lost_predecessor}
            record_unclosed(self._root, earlier, Mark.UNWOUND)
            record_unclosed(self._root, [write.path], Mark.ORDINARY)
            return
        self._closed_at[write.path] = write.closed_at
        is_suspect = is_exit_unexpected and not write.has_usual_size
        record_unclosed(self._root, [write.path], Mark.SUSPECT if is_suspect else Mark.UNWOUND)

    def relax(self, closed_before: float, mark: Mark) -> None:
        """Give a weaker mark to the files that closed before a monotonic time, and are still in doubt."""
        marks = UnclosedFiles.read(self._root).marks
        for path, closed_at in self._closed_at.items():
            if closed_at < closed_before and marks.get(path) in (Mark.SUSPECT, Mark.UNWOUND):
                record_unclosed(self._root, [path], mark)
