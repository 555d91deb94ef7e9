"""Tells whether a program overwrites a large file in place, so that only a copy protects its content."""

INODES_MAX = 10_000  # forgetting them all only costs a copy or a read of some files


class Inodes:
    """The inode of each large file when it was last read. A program that replaces a file gives it a new one."""

    def __init__(self) -> None:
        self._last: dict[str, int] = {}

    def last(self, path: str) -> int | None:
        return self._last.get(path)

    def note(self, path: str, inode: int) -> int | None:
        """Remember a file's inode, and return the one that its path had before."""
        last = self._last.get(path)
        if len(self._last) >= INODES_MAX:
            self._last = {}
        self._last[path] = inode
        return last
