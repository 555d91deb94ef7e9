"""Mutants of the batched ingestion of small files."""

from mutant import CORRUPTING, LOSING, Mutant

SOURCE, TESTS = "storage/blobstore/small_files.py", "-x tests/storage/blobstore/test_small_files.py"

SMALL_FILE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "accepts a small file that changed while it was read",
        SOURCE,
        " and signature_of(after) == stamp:",
        ":",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "accepts small files under the old name of a moved directory",
        SOURCE,
        "walk(links.files, root, parts) == reached",
        "True",
        TESTS,
    ),
    Mutant(
        LOSING,
        "does not rescue a replica that a small file replaced",
        SOURCE,
        "if not links.has_link(path):",
        "if True:",
        TESTS,
    ),
    Mutant(
        CORRUPTING,
        "ingests a replica whose location is not committed yet",
        "node/ingest/root/ingestor.py",
        "recent(path) or self.live.knows(path, status)",
        "self.live.knows(path, status)",
        "-x tests/node/ingest/root/test_ingestor.py -k bulk_lookup",
    ),
    Mutant(
        LOSING,
        "calls the list of unprotected files complete although one did not fit",
        "node/ingest/root/unprotected.py",
        " and not self._overflowed",
        "",
        "-x tests/node/ingest/root/test_unprotected.py -k burst",
    ),
    Mutant(
        LOSING,
        "lets a burst of waiting files take the entries of unreadable ones",
        "node/ingest/root/unprotected.py",
        "if writer is OpenState.PRESENT or path in self._blocked or len(self._blocked) < BLOCKED_MAX:",
        "if True:",
        "-x tests/node/ingest/root/test_unprotected.py -k burst",
    ),
)
