"""One file of a source, opened so that what is read of it is something that it really held."""

from __future__ import annotations

import os
import stat
import time
from contextlib import closing, suppress

from node.mirror.endpoint.disk import SQLITE_HEADER, SQLITE_LOGS, TICK_NS, digest_of, has_writer, is_settled, pieces
from node.mirror.endpoint.folder import READING, Folder
from node.mirror.endpoint.tree import file_entry

BEING_WRITTEN = "it is being written"
BUSY = "it is a database in use, too busy or too large to copy; `spore put` on its program's machine takes it"
COPY_TRIES = 5
SNAPSHOT_SECONDS_MAX = 60  # half of what a receiver waits for a silent sender
LOG_HEADER_BYTES = 32  # with the salts, which change when the log is begun anew (sqlite.org/fileformat2.html, 4.4)


class Original:
    """Raises OSError. With `growing`, a file that a program has open is taken as far as it is written."""

    def __init__(self, folder: Folder, path: str, growing: bool) -> None:
        self.descriptor = folder.open(path)
        self._growing = growing
        try:
            status = os.fstat(self.descriptor)
            if not stat.S_ISREG(status.st_mode):
                raise OSError(BEING_WRITTEN)
            self._seen = file_entry(status)
            written = has_writer(self.descriptor)
            self.entry = self._seen if is_settled(status) and not written else self._seen._replace(mark="")
            pages = status.st_size % 512 == 0 and os.pread(self.descriptor, len(SQLITE_HEADER), 0) == SQLITE_HEADER
            if pages and (written or folder.has_log(path)):
                self._take_snapshot(folder, path)
            elif written and not growing:
                raise OSError(BEING_WRITTEN)
        except BaseException:
            os.close(self.descriptor)
            raise

    def __enter__(self) -> Original:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.descriptor)

    def confirm(self, digest: str) -> None:
        """After reading: raises OSError if these bytes may be a mix of two versions."""
        same = file_entry(os.fstat(self.descriptor)) == self._seen
        if same and self.entry.mark:
            return
        at_rest = self._growing or (same and not has_writer(self.descriptor))
        if not at_rest or digest_of(self.descriptor, self.entry.size) != digest:
            raise OSError(BEING_WRITTEN)

    def _take_snapshot(self, folder: Folder, path: str) -> None:
        """SQLite never opens the database itself: on a shared folder that kills its program on another host. So it is
        copied with its log, and the copy is recovered as after a crash."""
        import sqlite3
        import tempfile

        until = time.monotonic() + SNAPSHOT_SECONDS_MAX
        for _ in range(COPY_TRIES):
            with tempfile.TemporaryDirectory(prefix="spore-mirror-") as scratch:
                copy = f"{scratch}/copy"
                if not _copy_with_logs(folder, path, copy, until):
                    continue
                try:
                    with closing(sqlite3.connect(copy)) as database:
                        database.execute("pragma writable_schema=on")  # the schema may need its program's functions
                        database.execute("select count(*) from sqlite_master").fetchall()
                except sqlite3.Error as error:
                    raise OSError(f"it is a database whose copy SQLite cannot read: {error}") from None
                live, self.descriptor = self.descriptor, os.open(copy, os.O_RDONLY)
                os.close(live)
                break
        else:
            raise OSError(BUSY)
        self._seen = file_entry(os.fstat(self.descriptor))
        self.entry = self.entry._replace(size=self._seen.size, mark="")


def _copy_with_logs(folder: Folder, path: str, copy: str, until: float) -> bool:
    """Whether they fit together: meanwhile the log may have grown, and nothing else has happened."""
    above, name = folder.at(path)

    def state() -> tuple[os.stat_result, bytes]:
        header = b""
        with suppress(FileNotFoundError), open(os.open(f"{name}-wal", READING, dir_fd=above), "rb") as log:
            header = log.read(LOG_HEADER_BYTES)
        with open(folder.open(path), "rb") as file:  # on NFS, opening asks the server
            return os.fstat(file.fileno()), header

    before = state()
    while not is_settled(before[0]):
        time.sleep(TICK_NS / 1e9)
    for ending in ("", *SQLITE_LOGS):
        with suppress(FileNotFoundError), open(os.open(name + ending, READING, dir_fd=above), "rb") as file:
            content = pieces(file.fileno(), 0, os.fstat(file.fileno()).st_size)
            with open(copy + ending, "wb") as made:
                for piece in content:
                    if time.monotonic() > until:
                        raise OSError(BUSY)
                    made.write(piece)
    after = state()
    return (file_entry(before[0]), before[1]) == (file_entry(after[0]), after[1])
