"""Mutants of what is reported as durable, and of checks before a file is published or deleted."""

from mutant import CORRUPTING, LOSING, Mutant

FEATURE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "counts copies in one failure domain as durable when two are required",
        "protocol/placement/ranking.py",
        "    return len(counting) >= required.copies and count_domains(counting) >= needed",
        "    return len(counting) >= required.copies and len(counting) >= needed",
        "tests/protocol/placement/test_placement.py",
    ),
    Mutant(
        LOSING,
        "omits under-replicated artifacts from the risk list",
        "protocol/replication/pending.py",
        "(pending for pending in self.open.values() if pending.own)",
        "(pending for pending in self.open.values() if pending.own and not pending.receipts)",
        "-x tests/protocol/core/test_waiting.py",
    ),
    Mutant(
        LOSING,
        "publishes a database snapshot without checking its integrity",
        "storage/blobstore/publication.py",
        "        if SNAPSHOT_MARK in job.record.meta and self._quick_check and job.source:",
        "        if False:",
        "-x tests/storage/blobstore/test_publication.py tests/storage/blobstore/test_publication_together.py"
        " tests/storage/blobstore/test_published_files.py",
    ),
    Mutant(
        CORRUPTING,
        "never rescans the root while inotify is active",
        "node/ingest/root/watcher.py",
        "            async with asyncio.timeout(max(wait_seconds, pause_seconds)):",
        "            async with asyncio.timeout(None):",
        "-x tests/node/ingest/root/test_watcher.py tests/node/ingest/root/test_watcher_scans.py"
        " tests/node/ingest/root/test_watcher_paths.py",
    ),
    Mutant(
        LOSING,
        "deletes an unknown file that a shared-root peer published",
        "protocol/transfers/publication.py",
        "        if self.ctx.host.nfs_group:",
        "        if False:",
        "-x tests/protocol/core/test_kills.py",
    ),
)
