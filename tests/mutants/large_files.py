"""Mutants of the large-file path of `put` and `get`."""

from mutant import CORRUPTING, LOSING, Mutant

LARGE_FILE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "accepts a directory whose write-back failed during the copy",
        "storage/blobstore/folder_ingest.py",
        "                spooled.staged.sync(data_only=True)\n",
        "",
        "-x tests/storage/blobstore/test_spooling.py -k write_back_error",
    ),
    Mutant(
        CORRUPTING,
        "accepts a stream while another thread still has its last chunks",
        "storage/blobstore/hashing.py",
        "            thread.join()\n    finally:\n",
        "            pass\n    finally:\n",
        "-x tests/storage/blobstore/test_spooling.py",
    ),
    Mutant(
        CORRUPTING,
        "accepts a put whose client left before the last byte",
        "node/agent/api/content.py",
        "        self.is_cut |= not count\n",
        "        self.left *= bool(count)\n",
        "-x tests/node/agent/api/test_content.py",
    ),
    Mutant(
        CORRUPTING,
        "lets the agent read a whole passed file, so that the client never checks it for changes",
        "storage/portable/sources.py",
        "(size - 1) // READ_BYTES * READ_BYTES",
        "size // READ_BYTES * READ_BYTES",
        "-x tests/node/agent/api/test_passed_files.py",
    ),
    Mutant(
        LOSING,
        "lets a put depend on a private copy that is also a user's file",
        "storage/blobstore/private.py",
        "return not self._store.shared and self._files.lstat(path).st_nlink > 1",
        "return False",
        "-x tests/storage/blobstore/test_spare_copies.py",
    ),
    Mutant(
        LOSING,
        "publishes by a hard link a private copy that a second put uses",
        "storage/blobstore/private.py",
        "    def _pin(self, path: str) -> None:\n        self._unshared.pop(path, None)\n",
        "    def _pin(self, path: str) -> None:\n",
        "-x tests/storage/blobstore/test_spare_copies.py",
    ),
    Mutant(
        LOSING,
        "publishes by a hard link a private copy that another version needs",
        "protocol/transfers/publication.py",
        "return alone and not is_snapshot",
        "return not is_snapshot",
        "-x tests/protocol/transfers/test_paths.py -k gives_up",
    ),
)
