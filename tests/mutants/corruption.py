"""Mutants that would corrupt data."""

from mutant import CORRUPTING, Mutant

CORRUPTION_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "accepts a chunk without verifying its digest",
        "storage/blobstore/partials.py",
        "        if chunk_digest(chunk) != self._leaves[index]:",
        "        if False:",
        "-x tests/storage/blobstore/test_staging.py",
    ),
    Mutant(
        CORRUPTING,
        "serves a file that was modified after ingestion",
        "storage/blobstore/blobs.py",
        "        if now != self.stamp:",
        "        if False:",
        "-x tests/storage/blobstore/test_published_files.py tests/storage/blobstore/test_acceptance.py"
        " tests/node/peers/content/test_bulk.py",
    ),
    Mutant(
        CORRUPTING,
        "does not fsync the directory of a published file",
        "storage/blobstore/publication.py",
        "        self._files.fsync_dir(self._store.root / parent)\n",
        "",
        "-x tests/storage/blobstore/test_power_loss_store.py",
    ),
    Mutant(
        CORRUPTING,
        "lets an older version that arrives late replace the newer file",
        "protocol/replication/policy.py",
        "if kind is None or (newest is not None and newest.order > record.order and newest.digest != record.digest):",
        "if kind is None:",
        "-x tests/protocol/transfers/test_paths.py seeds partition",
    ),
    Mutant(
        CORRUPTING,
        "ingests a superseded file as a new version at the next scan",
        "protocol/retention/versions/deletion.py",
        "        forget = (*(place.path for place in removable if place.private), *rewritten)",
        "        forget = tuple(place.path for place in gone)",
        "tests/protocol/core/test_kills.py seeds crash",
    ),
    Mutant(
        CORRUPTING,
        "accepts a file that changed while it was read",
        "storage/blobstore/ingest.py",
        "        if not same or fd_signature(self._files, fd) != stamp or hashed.size != stamp.size:",
        "        if False:",
        "-x tests/storage/blobstore/test_acceptance.py",
    ),
    Mutant(
        CORRUPTING,
        "replaces a live database that has sidecar files",
        "storage/blobstore/destinations.py",
        "            if possible and entry_status(self._files, parent_dir.folder.path / other):",
        "            if False:",
        "-x tests/storage/blobstore/test_publication.py",
    ),
)
