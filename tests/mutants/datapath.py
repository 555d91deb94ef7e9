"""Mutants of the data path: direct writes, chunk verification and block comparison."""

from mutant import CORRUPTING, Mutant

DATAPATH_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "reads a file through the page cache during direct writes",
        "storage/blobstore/direct_writes.py",
        "            self._changed.wait_for(lambda: not self._writing)\n",
        "",
        "-x tests/storage/blobstore/test_direct_writes.py",
    ),
    Mutant(
        CORRUPTING,
        "writes chunks to a file that a speculative upload has replaced",
        "storage/blobstore/staged_bytes.py",
        "        self._direct[old].end()\n",
        "",
        "-x tests/storage/blobstore/test_direct_writes.py",
    ),
    Mutant(
        CORRUPTING,
        "hashes chunks in thread completion order",
        "storage/blobstore/hashing.py",
        "            self._changed.wait_for(lambda: self._next == index or self.ended)\n",
        "",
        "-x tests/storage/blobstore/test_hashing.py",
    ),
    Mutant(
        CORRUPTING,
        "writes a chunk that does not match its digest",
        "storage/blobstore/partials.py",
        "        if chunk_digest(chunk) != self._leaves[index]:",
        "        if False:",
        "-x tests/storage/blobstore/test_staging.py",
    ),
    Mutant(
        CORRUPTING,
        "compares blocks with a delta base that has been modified",
        "node/peers/content/store.py",
        "    blob.check()\n    if at < len(view):",
        "    if at < len(view):",
        "-x tests/node/peers/content/test_block_delta.py tests/node/peers/content/test_bulk.py",
    ),
)
