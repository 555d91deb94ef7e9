"""Mutants of file ingestion, and of conflicts between several writers of one name."""

from __future__ import annotations

from mutant import CORRUPTING, LOSING, Mutant

CAUSALITY = "protocol/replication/causality.py"
CAUSALITY_TESTS = "-x tests/protocol/replication/test_causality.py"

CONFLICT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "lets a tombstone cover a write that its host had not seen",
        CAUSALITY,
        "    ranked = [later[rank] for rank in sorted(later)]",
        "    ranked = []",
        CAUSALITY_TESTS,
    ),
    Mutant(
        LOSING,
        "makes no version for a rewrite with equal bytes",
        CAUSALITY,
        "    return is_written and put.place.digest == current.digest",
        "    return False",
        CAUSALITY_TESTS,
    ),
    Mutant(
        LOSING,
        "keeps no conflict copy of a version that the next writer never had at its path",
        CAUSALITY,
        "        if not (is_extended or version.digest == overwritten):",
        "        if False:",
        CAUSALITY_TESTS,
    ),
    Mutant(
        LOSING,
        "treats any file at the path as a replica and overwrites a user's file",
        "protocol/replication/policy.py",
        "        if place.digest == NO_DIGEST or not self._is_copy(place, record):",
        "        if place.digest == NO_DIGEST:",
        "seeds swarm",
    ),
    Mutant(
        LOSING,
        "overwrites a file that appeared after the core checked the path",
        "storage/blobstore/destinations.py",
        "        return known if known.published or known.digest in (item.record.digest, item.over) else None",
        "        return known",
        "-x tests/storage/blobstore/test_publication.py tests/storage/blobstore/test_publication_together.py"
        " tests/storage/blobstore/test_published_files.py",
    ),
    Mutant(
        LOSING,
        "drops another writer's last version because of the version limit",
        "protocol/replication/retention.py",
        "        if not are_kept(self.ctx, version.name) or ranked[0].digest == version.digest:",
        "        if version.origin:",
        "-x tests/protocol/replication/test_conflicts.py seeds crash",
    ),
    Mutant(
        LOSING,
        "does not record conflict copies together with its own new version",
        "protocol/replication/acceptance.py",
        "        rows = Rows((*conflict_copies, record), held + self._withdrawals(replaced))",
        "        rows = Rows((record,), held + self._withdrawals(replaced))",
        "-x tests/protocol/replication/test_conflicts.py",
    ),
    Mutant(
        LOSING,
        "never creates conflict copies for versions superseded during a partition",
        "protocol/replication/conflicts.py",
        "        ours = [copy for copy in missing if copy.digest not in lost and self._is_our_turn(copy)]",
        "        ours = list[Record]()",
        "-x tests/protocol/replication/test_conflicts.py",
    ),
    Mutant(
        LOSING,
        "lets a recreated database supersede the old database's contents",
        "protocol/replication/acceptance.py",
        "        restarted = set_all_apart(self.ctx, put.apart)",
        "        restarted = list[Record]()",
        "-x tests/protocol/replication/test_conflicts.py",
    ),
    Mutant(
        LOSING,
        "forgets an unreplicated version when its original name is deleted",
        "protocol/replication/retention.py",
        "here and (unreplicated or self._lacks_copies(conflict_copy))",
        "conflict_copy.digest != record.digest",
        "-x tests/protocol/replication/test_conflicts.py",
    ),
    Mutant(
        CORRUPTING,
        "publishes another node's hidden file under its original name",
        "protocol/fleet.py",
        "        is_allowed = origin == node or not is_hidden(path)",
        "        is_allowed = True",
        "-x tests/protocol/replication/test_own_files.py",
    ),
    Mutant(
        LOSING,
        "treats a recreated database as a continuation of the old one",
        "node/sqlite/reset_detection.py",
        "return not continues(copy, rows, scan=not self._resets.is_routine, stop=stop)",
        "return False",
        "-x tests/node/sqlite/test_reset_detection.py",
    ),
    Mutant(
        CORRUPTING,
        "does not detect a database by its header",
        "node/base/files/stability.py",
        "writer, is_database(descriptor)",
        "writer, False",
        "-x tests/node/capture/root/test_databases.py",
    ),
    Mutant(
        CORRUPTING,
        "opens a live database that a process on another host has open",
        "node/capture/root/databases/shared_root.py",
        "or self.is_written_here(source)",
        "or True",
        "-x tests/node/capture/root/test_turns.py -k without_opening",
    ),
    Mutant(
        LOSING,
        "deletes the newest removed checkpoint first when the disk fills up",
        "protocol/replication/deletion.py",
        "(d.receipts), d.record.hlc)",
        "(d.receipts), -d.record.hlc)",
        "-x tests/protocol/replication/test_full_disk.py",
    ),
    Mutant(
        LOSING,
        "never finishes its first scan while a file cannot be ingested",
        "node/capture/root/preexisting.py",
        "        if complete:",
        "        if complete and not self.files and not unread:",
        "-x tests/node/capture/root/test_preexisting.py",
    ),
)
