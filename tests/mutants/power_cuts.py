"""Mutants for power cuts: the syncs of a user's files, and the checks after a crash."""

from mutant import Mutant, caught_by

HEADING = "Power cuts"

POWER_CUT_MUTANTS: tuple[Mutant, ...] = (
    *caught_by(
        HEADING,
        "tests/node/ingest/root/test_source_sync.py",
        "node/ingest/root",
        ("does not sync a database's WAL", "source_sync", '(*logs, "")', '("",)'),
        ("does not sync a renamed file's directory", "source_sync", ", check=self._sync_folder", ""),
    ),
    *caught_by(
        HEADING,
        "tests/stress/kernels/test_power_cuts.py",
        "node",
        (
            "does not sync an ingested file",
            "ingest/root/ingestor",
            "sync_resolved(self.root, read, regular=small)",
            "sync('', ())",
        ),
        (
            "does not sync a watched file",
            "capture/watch/updater",
            "self.access.root, snapshotter.listing.touched,",
            "'', (),",
        ),
    ),
    *caught_by(
        HEADING,
        "tests/e2e/recovery/test_power_cut_damage.py",
        "node",
        ("publishes a file that a crash has emptied", "ingest/root/cut_replicas", "status, newest.size,", "status, 0,"),
        ("lists a file that a crash has emptied", "capture/watch/crash_damage", "status, listed.size,", "status, 0,"),
        ("drops the rows that a crash has undone", "capture/live/resets", "head.digest == self._saved or", "True or"),
        ("ignores few lost rows", "capture/live/resets", "AFTER_CRASH, head)", "AFTER_REPLACEMENT, head)"),
    ),
    *caught_by(
        HEADING,
        "tests/node/agent/recovery/test_interrupted_commits.py",
        "node/agent/recovery",
        ("does not sync the note of a new private file", "leftovers", "if is_durable:", "if False:"),
        ("does not sync the announcement of a removal", "catalog", "if self._synced < announced:", "if False:"),
    ),
)
