"""Judges the files that closed just as a process exited, if the kernel has lost that process's status.

A kill below a launcher then looks like a helper such as `cp`, which closes its file and exits. Such a file is marked as
UNWOUND, so it is interrupted if it has less than its predecessor. It is SUSPECT, and interrupted at any size, if
something else suggests a kill. The last snapshot keeps the file as `NAME~incomplete` in both cases.

The marks may be wrong, so they end unless the command crashes. The program then gets what its own disk has.
"""

from collections.abc import Collection

from node.run.command.written_files import Write
from node.saves.unclosed import Mark, UnclosedFiles, record_unclosed


class LostWriters:
    """Marks such files in one directory."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._marked: set[str] = set()
        self._suspects: dict[str, float] = {}  # the monotonic time of each one's close

    def record(self, write: Write, is_exit_unexpected: bool) -> None:
        """Mark a file, unless its predecessor ended in the same way, as each save through a helper does."""
        mark = Mark.UNWOUND
        if write.follows_lost_writer:
            mark = Mark.ORDINARY
        elif is_exit_unexpected and not write.has_usual_size:
            mark = Mark.SUSPECT
            self._suspects[write.path] = write.closed_at
        self._marked.add(write.path)
        record_unclosed(self._root, [write.path], mark)

    def expire(self, closed_before: float) -> None:
        """Stop suspecting the saves that the command has outlived, because the agent does not store them meanwhile."""
        for path, closed_at in list(self._suspects.items()):
            if closed_at < closed_before:
                del self._suspects[path]
                self._replace_marks([path], Mark.UNWOUND)

    def revoke(self) -> None:
        """End all doubts, because the command has chosen its exit code."""
        self._replace_marks(self._marked, Mark.ORDINARY)

    def _replace_marks(self, paths: Collection[str], mark: Mark) -> None:
        marks = UnclosedFiles.read(self._root).marks
        in_doubt = [path for path in paths if marks.get(path) in (Mark.SUSPECT, Mark.UNWOUND)]
        record_unclosed(self._root, in_doubt, mark)
