"""Judges the files that closed just as a process exited, if the kernel has lost that process's status.

A kill below a launcher then looks like a helper such as `cp`, which closes its file and exits. Such a file is marked as
UNWOUND, so it is interrupted if it has less than its predecessor. It is SUSPECT, and interrupted at any size, if
something else suggests a kill. The snapshot keeps the file as `NAME~incomplete` in both cases.
"""

from __future__ import annotations

from node.run.command.written_files import Write
from node.watch.save_names import pattern_of
from node.watch.unclosed import Mark, UnclosedFiles, record_unclosed


class LostWriters:
    """Records the saves of one directory whose writer was seen, and has exited with an unknown status."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._last: dict[str, Write] = {}  # by pattern

    def record_save(self, write: Write) -> None:
        """Mark a save as SUSPECT, unless it has its predecessor's size or that one ended in the same way.

        A command that always saves through a helper would otherwise never have a whole save. Only the newest save of a
        series stays SUSPECT, because the run would continue from it.
        """
        pattern = pattern_of(write.path)
        earlier = self._last.get(pattern, write)
        self._last[pattern] = write
        if earlier.closed_at < write.opened_at:
            record_unclosed(self._root, [earlier.path], Mark.UNWOUND)
        if not (write.has_usual_size or write.follows_lost_writer):
            record_unclosed(self._root, [write.path], Mark.SUSPECT)

    def doubtful_saves(self) -> list[str]:
        """Return the last save of each series, if it has not been written again since it was marked."""
        marks = UnclosedFiles.read(self._root).marks
        return [write.path for write in self._last.values() if write.path in marks]
