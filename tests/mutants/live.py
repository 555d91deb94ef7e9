"""Mutants of the replication of live databases and logs."""

from __future__ import annotations

from mutant import Mutant

LIVE = "Live databases"
SOURCE, SEGMENTS = "-x tests/node/live/test_database_source.py", "-x tests/node/live/test_segments.py"
USERS = "-x tests/node/live/test_other_users.py"

LIVE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LIVE,
        "trusts the commit count of a wal-index that it had closed",
        "node/ingest/sqlite/wal.py",
        "        self._count = None  # a later index may have the same inode, process and count",
        "        pass",
        f"{USERS} -k inode",
    ),
    Mutant(
        LIVE,
        "takes an empty WAL for WAL mode",
        "node/ingest/sqlite/source.py",
        "(self.wal.header is not None or WAL_MODE in latest[FORMAT_VERSIONS])",
        "True",
        f"{USERS} -k empty",
    ),
    Mutant(
        LIVE,
        "trusts the change counter in exclusive mode",
        "node/ingest/sqlite/source.py",
        " and not (self._uncounted or self._unread)",
        "",
        f"{USERS} -k exclusive",
    ),
    Mutant(
        LIVE,
        "overwrites a user's commit after an interrupted update",
        "node/live/replica_files.py",
        "return not plain_file.has_no_commit_since(fd, note.counter)",
        "return False",
        f"{USERS} -k interrupted",
    ),
    Mutant(
        LIVE,
        "ignores the commit count after a restart of the WAL",
        "node/ingest/sqlite/wal.py",
        "        return before == self._count if counted else proven",
        "        return counted or proven",
        f"{SOURCE} -k removed",
    ),
    Mutant(
        LIVE,
        "trusts the end of a WAL that was restarted twice",
        "node/ingest/sqlite/wal.py",
        "        return step == 1 and is_older and",
        "        return is_older and",
        f"{SOURCE} -k removed",
    ),
    Mutant(
        LIVE,
        "reads a database that a crash has left with half a transaction",
        "node/ingest/sqlite/source.py",
        "            return False  # a crash has left half a transaction in the file",
        "            pass",
        f"{SOURCE} -k half",
    ),
    Mutant(
        LIVE,
        "overlooks the reused leaves of the free list",
        "node/ingest/sqlite/journal.py",
        "for page in (number, *_leaves(original, old_pages))",
        "for page in (number,)",
        f"{SOURCE} -k outlasts",
    ),
    Mutant(
        LIVE,
        "assembles a snapshot that lacks a segment",
        "storage/segments/assembly.py",
        "len(self._pages) != last.file_pages or self._checksum() != last.checksum",
        "len(self._pages) != last.file_pages",
        f"{SEGMENTS} -k lacks",
    ),
    Mutant(
        LIVE,
        "keeps the pages that a late part has written over newer ones",
        "storage/segments/assembly.py",
        "sources[self._pages] != np.array(self._positions, np.int32)[self._owners]",
        "sources[self._pages] < 0",
        "-x tests/node/live/test_first_file.py -k late",
    ),
    Mutant(
        LIVE,
        "builds a first plain file in the space that its parts need",
        "node/live/replica_files.py",
        "if is_wanted and self._blobstore.space.can_spare(size):",
        "if is_wanted:",
        "-x tests/node/live/test_first_file.py -k abandoned",
    ),
    Mutant(
        LIVE,
        "updates a plain file while a program reads it",
        "node/live/plain_file.py",
        "    if not _lock_out_readers(fd):",
        "    if False:",
        f"{SEGMENTS} -k open_connection",
    ),
    Mutant(
        LIVE,
        "deletes a live database together with its whole versions",
        "protocol/replication/acceptance.py",
        "self.delete(event.request, current, SPACE_MARK, STREAMED_MARK)",
        "self.delete(event.request, current, STREAMED_MARK)",
        "-x tests/e2e/test_live_streams.py -k outlives",
    ),
    Mutant(
        LIVE,
        "misses the pages that a commit appends right after VACUUM",
        "node/ingest/sqlite/source.py",
        "range(transaction.old_pages, self.size // self.page_bytes)",
        "()",
        f"{SOURCE} -k shrinks_and_grows_again",
    ),
    Mutant(
        LIVE,
        "counts the frames of a restarted WAL as those of the old one",
        "node/ingest/sqlite/wal.py",
        "if frames_max is not None and self._header() != header:",
        "if False:",
        f"{SOURCE} -k restarts_just_before",
    ),
)
