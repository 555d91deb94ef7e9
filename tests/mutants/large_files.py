"""Mutants of the large-file path of `put` and `get`."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, LOSING, Mutant

LARGE_FILE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "accepts a directory whose write-back failed during the copy",
        "storage/blobstore/folder_ingest.py",
        "                spooled.staged.sync(data_only=True)\n",
        "",
        "-x tests/storage/test_spooling.py -k write_back_error",
    ),
    Mutant(
        CORRUPTING,
        "accepts a stream while another thread still has its last chunks",
        "storage/blobstore/hashing.py",
        "            thread.join()  # another thread may still have the last chunks\n",
        "            pass\n",
        "-x tests/storage/test_spooling.py",
    ),
    Mutant(
        FILLING,
        "leaves the large files of a failed put in staging",
        "storage/blobstore/spooling.py",
        "                remove_parts(self._files, self.temp_file, len(self.staged.parts))\n",
        "                pass\n",
        "-x tests/storage/test_spooling.py",
    ),
    Mutant(
        CORRUPTING,
        "accepts a put whose client left before the last byte",
        "node/api/content.py",
        "        self.is_cut |= not count\n",
        "        self.left *= bool(count)\n",
        "-x tests/node/api/test_content.py",
    ),
)
