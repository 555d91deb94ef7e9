"""Mutants of speculative upload that would trust unverified chunks."""

from mutant import CORRUPTING, Mutant

ORIGIN = "node/ingest/root/open_files.py"
TESTS = "-x tests/node/peers/content/test_speculative.py"

SPECULATIVE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "counts a speculative chunk that the writer has since modified",
        "protocol/replication/speculative.py",
        "if sent.get(index) == leaf]",
        "if index in sent]",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "loses the chunks received before a speculative upload replaced their file",
        "storage/blobstore/partials.py",
        "                    self._files.pwrite(fd, chunk, (index - first) * CHUNK_BYTES)\n",
        "",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "publishes the speculative tail of a file that was truncated",
        "storage/blobstore/staged_bytes.py",
        "        self._files.ftruncate(fd, size)\n",
        "",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "uploads a database speculatively between two commits",
        ORIGIN,
        "self.barred |= is_database(fd)",
        "self.barred |= False",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "continues a speculative upload after another file replaced the original",
        ORIGIN,
        "if (status.st_dev, status.st_ino) != seen.identity:",
        "if False:",
        TESTS,
    ),
)
